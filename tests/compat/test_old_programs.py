"""Command lines, files and scripts written for 0.1 do what they did, with one notice."""

import asyncio
import json
import re
import subprocess
import sys
from pathlib import Path

import aiohttp
import click
import numpy as np
import pytest

import p2pfl
from p2pfl.cli import cli
from p2pfl.cli.node import load_config
from p2pfl.config import GossipConfig, NodeConfig
from p2pfl.config import old_keys as keys
from p2pfl.errors import ConfigError
from p2pfl.learning.numpy_learner import MLP, NumpyLearner
from p2pfl.scenario.load import load
from tests.cli.commands import json_output, output, refusal, written

HERE = Path(__file__).parent
X = np.random.default_rng(0).standard_normal((32, 2), dtype=np.float32)
DATA = X, (X[:, 0] > 0).astype(np.int64)


def node_config(*words):
    """The configuration that `p2pfl node digits` would run with."""
    root = click.Context(cli)
    name, command, rest = cli.resolve_command(root, ["node", "digits", *map(str, words)])
    given = command.make_context(name, rest, root).params
    options = {key: given[key] for key in ("task", "swarm", "fault_model", "page")}
    return load_config(given["config_file"], given["settings"], options)


# --- commands and keys ---------------------------------------------------------------------------


def test_old_options_set_their_successors_with_one_notice(notices):
    config = node_config("--run", "kitchen", "--trust=byzantine", "--page", "off")
    assert (config.swarm, config.fault_model, config.page) == ("kitchen", "byzantine", False)
    assert node_config("--trust", "cooperative").fault_model == "crash"
    (notice,) = notices()
    assert notice.startswith("--run of p2pfl 0.1 is deprecated: use --swarm;")


def test_old_names_are_not_in_the_help():
    assert "--key-file" not in output("deny", "--help")
    assert not re.search(r"run-key|admit ", output("--help-all"))
    assert not re.search(
        r"--run(?!-number)|--trust", output("node", "--help") + output("id", "--help")
    )


def test_an_address_for_the_page_is_refused_with_the_fix():
    assert "`p2pfl page`" in refusal("node", "digits", "--page", "127.0.0.1:8000")
    with pytest.raises(ConfigError, match="`p2pfl page`"):
        node_config("--set", "page=127.0.0.1:8000")


def test_a_strict_swarm_is_made_with_the_old_commands(tmp_path, monkeypatch, notices):
    monkeypatch.chdir(tmp_path)
    made = json_output("run-key", "split", "--out", "ca")
    assert Path(made["run_certificate"]).read_bytes() == Path("ca/run.crt").read_bytes()
    me = json_output("id", "--run", "kitchen", "--state-dir", "state")
    key = ("--key-file", "ca/admission.key")
    assert json_output("admit", me["request"], *key)["tag"] == made["tag"]
    assert json_output("deny", me["node"], *key)["denied"] == 1
    assert len(notices()) == 1


@pytest.mark.parametrize("member", ["clara", "3fa91c07", "a" * 32])
def test_a_denial_with_the_swarms_key_is_told_to_leave_it_out(member, tmp_path):
    key = written(tmp_path / "swarm.key", (HERE / "0.1/swarm.key").read_text())
    said = refusal("deny", member, "--key-file", key)
    assert said.startswith("to deny a member, leave out --key-file")


def test_the_authority_of_a_key_is_the_one_that_0_1_printed():
    shown = json_output("run-key", "show", "--key", (HERE / "0.1/swarm.key").read_text())
    assert shown["authority"].startswith("914d 83ec ff33 92f0 ")


@pytest.mark.parametrize("in_file", ["weight", "mixing_weight"])
@pytest.mark.parametrize("typed", ["weight", "mixing_weight"])
def test_the_command_line_overrides_a_file_in_either_spelling(tmp_path, in_file, typed):
    text = f'run = "a"\ngossip.{in_file} = 0.1\ncourtesy.quiet = ["22:00-07:00"]\n'
    file = written(tmp_path / "node.toml", text)
    changes = ("--set", f"gossip.{typed}=0.2", "--set", "throttle.only_on_ac=true")
    config = node_config("--config", file, "--swarm", "b", *changes)
    assert (config.swarm, config.gossip.mixing_weight) == ("b", 0.2)
    assert (config.throttle.quiet_hours, config.throttle.only_on_ac) == (("22:00-07:00",), True)


def test_a_key_under_both_names_is_an_error():
    with pytest.raises(ValueError, match="'trust' is the old name of 'fault_model'; give only one"):
        NodeConfig(trust="byzantine", fault_model="crash")


def test_no_old_key_has_got_a_new_meaning():
    for name, table in keys.TABLES.items():
        assert not keys.KEYS[table].keys() & getattr(p2pfl.config, name).model_fields.keys()


def test_old_keys_are_written_and_read_in_python_and_in_scenarios():
    config = NodeConfig(run="a", gossip=GossipConfig(weight=0.25), figures={"partners": 8})
    assert config == NodeConfig(swarm="a", gossip={"mixing_weight": 0.25})
    assert (config.run, config.trust, config.gossip.weight) == ("a", "cooperative", 0.25)
    node = load(str(HERE / "0.1/tiny.toml"), ["trust=byzantine", "robust.rule=centred-clip"]).node
    assert (node.fault_model, node.robust.rule) == ("byzantine", "centered-clipping")


# --- outputs -------------------------------------------------------------------------------------


def fields(value, path):
    """The path of every field below a JSON value."""
    if isinstance(value, dict):
        for key, inner in value.items():
            yield f"{path}.{key}"
            yield from fields(inner, f"{path}.{key}")
    elif isinstance(value, list):
        for item in value:
            yield from fields(item, f"{path}[]")


async def outputs_of(node):
    async def get(route):
        async with aiohttp.request("GET", f"http://{node.address}{route}") as reply:
            return await reply.text()

    found = {*fields(json.loads(await get("/v1/status")), "status")}
    found |= {*fields(json.loads(await get("/v1/view")), "view")}
    for name, labels in re.findall(r"^(p2pfl_\w+)(.*)", await get("/metrics"), re.MULTILINE):
        found.add(f"metrics.{name}")
        found |= {f"metrics.{name}.{label}" for label in re.findall(r'(\w+)="', labels)}
    return found


async def test_status_view_and_metrics_have_the_fields_of_every_release(tmp_path):
    missing = {
        line for path in HERE.glob("*/outputs.txt") for line in path.read_text().splitlines()
    }
    on_the_upgrade_page = r"(status|view)\.swarm\.|status\.exchanges\.(asked|answered)$"
    missing = {line for line in missing if not re.match(on_the_upgrade_page, line)}
    local = {"task": "breast-cancer", "bind": "127.0.0.1", "mdns": False}
    async with (
        p2pfl.start_node(state_dir=tmp_path / "a", **local) as first,
        p2pfl.start_node(state_dir=tmp_path / "b", peer=first.address, **local),
    ):
        for _ in range(100):  # some exist only once the two have mixed
            missing -= await outputs_of(first)
            if not missing:
                break
            await asyncio.sleep(0.2)
    assert not missing


# --- Python --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_scenario_script_of_0_1_runs_even_where_warnings_are_errors():
    script = """if True:
        from p2pfl.scenario.spec import Duration, Scenario
        from p2pfl.scenario.verdicts import judged, passed, up
        from p2pfl.scenario.virtual import simulate
        from p2pfl.sim.presence import Presence

        values = {"task": "quadratic", "node": {"limits": {"peers": 9}}}
        trace = simulate(Scenario(nodes=3, duration=Duration(seconds=0.3), **values))
        print(passed(judged(trace), trace), up(trace)[-1], Presence.UP.name, trace.hostile)
    """
    done = subprocess.run([sys.executable, "-W", "error", "-c", script], capture_output=True)
    assert done.stdout == b"True 3.0 UP ()\n", done.stderr
    assert done.stderr.count(b"\n") == done.stderr.count(b"is deprecated") == 1


def test_a_numpy_learner_is_built_and_stepped_as_in_0_1():
    model = MLP(inputs=2, hidden=4, classes=2)
    assert (model, model.hidden) == (MLP(2, 4, 2), 4)
    learner = NumpyLearner(model, DATA, DATA, run_seed=5, seed=0, learning_rate=0.25)
    assert np.array_equal(learner.initial(), model.initial(np.random.default_rng(5)))
    update = learner.step(learner.initial(), 3, drift=None)
    assert (update.steps, update.learning_rate) == (3, 0.25)


def test_a_torch_learner_is_built_as_in_0_1():
    torch = pytest.importorskip("torch")
    from p2pfl.learning.torch_learner import TorchLearner

    one, same, other = (
        TorchLearner(lambda: torch.nn.Linear(2, 2), DATA, DATA, run_seed=run_seed, seed=0)
        for run_seed in (1, 1, 2)
    )
    assert np.array_equal(one.initial(), same.initial())
    assert not np.array_equal(one.initial(), other.initial())
    assert one.step(one.initial(), 2, drift=None).delta.any()


def test_a_node_trains_with_the_arguments_and_the_learner_of_0_1(monkeypatch):
    class OldLearner:
        def __init__(self, inner):
            self.layout = inner.layout
            self.initial = inner.initial
            self.evaluate = inner.evaluate
            self.step = lambda weights, steps, drift: inner.step(weights, steps, drift)

    def old_call(*, executor, signer, learner, **same):
        return p2pfl.Node(run=executor, notary=signer, learner=OldLearner(learner), **same)

    from p2pfl.scenario.play import play

    monkeypatch.setattr("p2pfl.sim.world.Node", old_call)
    trace = play(load(str(HERE / "0.1/tiny.toml")))
    assert not trace.deaths
    assert trace.accuracy[-1].min() > 0.85


def test_old_aggregation_functions_compute_what_they_did():
    from p2pfl.core.robust import judged, median, nearest_neighbour_mixing

    stack = np.array([[0, 0], [1, 1], [2, 2], [90, 90]], np.float32)
    assert median(stack, hostile=1).tolist() == [1.5, 1.5]
    assert judged("trimmed-mean", stack[0], stack[1:], hostile=1).tolist() == [1.5, 1.5]
    assert nearest_neighbour_mixing(stack, 1)[:, 0] == pytest.approx([1, 1, 1, 31])


def test_a_keyword_under_both_names_is_an_error():
    from p2pfl.core.mixing import FlowNorm

    with pytest.raises(TypeError, match="both 'limit' and its old name 'most'"):
        FlowNorm(most=1, limit=2)
