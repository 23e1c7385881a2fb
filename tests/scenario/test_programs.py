"""Programs that call `p2pfl.join`, in the fixture and in simulated scenarios."""

import random  # noqa: TID251 (programs use it)
import signal
import sys
import threading
import time
from functools import partial

import numpy as np
import pytest
from rich.console import Console

import p2pfl
from p2pfl.errors import CodeError, ConfigError, ProgramError
from p2pfl.scenario.checks import figures, passed
from p2pfl.scenario.load import load
from p2pfl.scenario.output.progress import print_result
from p2pfl.scenario.output.report import PRESENCE, recording
from p2pfl.scenario.output.tables import summary
from p2pfl.scenario.play import play
from p2pfl.scenario.replay import read
from p2pfl.scenario.sim_engine.stage_sim import simulate
from p2pfl.testing import Swarm, swarm  # noqa: F401 (the fixture)

EXACT = {"step_s": 0.05, "jitter": 0}
ONLY_STEPS = EXACT | {"overhead": 0}
FILE = """
import argparse
import numpy as np
import p2pfl

CALLS = []

def train(rank, world_size, rate=0.1, steps=20, **options):
    argparse.ArgumentParser().parse_args()
    CALLS.append(rank)
    print("I am", rank)
    x = np.zeros(world_size, np.float32)
    with p2pfl.join("own", x, **options) as swarm:
        for _ in range(steps):
            x = swarm.mix(x + rate * (1 - x) * (np.arange(world_size) == rank))
    swarm.report(accuracy=(x > 0.05).mean(), inverse=1 / rate, calls=len(CALLS))
"""


def pull(rank, world_size, steps=20, **options):
    """Each node can learn only the value at its rank."""
    x = np.zeros(world_size, np.float32)
    with p2pfl.join("own", x, quiet=True, **options) as joined:
        first_age = joined.status()["age"]
        for _ in range(steps):
            x = joined.mix(x + 0.1 * (1 - x) * (np.arange(world_size) == rank))
            joined.report(accuracy=(x > 0.05).mean())
    return first_age


def ended(program=pull, nodes=2, **tables):
    found = Swarm(program, nodes=nodes, **{"compute": EXACT} | tables)
    found.run()
    return found


def scenario_file(folder):
    (folder / "own.py").write_text(FILE)
    (folder / "own.toml").write_text('nodes = 2\nprogram = "own.py:train"\ncompute.step_s = 0.05\n')
    return str(folder / "own.toml")


@pytest.mark.slow
def test_programs_learn_from_each_other_and_end_at_their_own_speed():
    nodes = ended(compute=ONLY_STEPS | {"distribution": "factors", "factors": [1, 2]})
    assert nodes.accuracy == 1
    assert nodes.ended_s == pytest.approx({"n1": 1, "n2": 2}, abs=0.2)
    assert nodes.seconds == pytest.approx(2, abs=0.4)
    assert min(nodes.sent_bytes.values()) > 0
    assert list(nodes.models) == list(nodes.results) == ["n1", "n2"]
    with pytest.raises(ConfigError, match="to their end"):
        nodes.kill("n1")


@pytest.mark.extended
def test_a_cut_keeps_programs_apart_until_it_heals(swarm):  # noqa: F811
    nodes = swarm(pull, nodes=2, arguments={"steps": 10**9}, compute={"step_s": 0.2})
    nodes.cut("n1")
    nodes.run(1)
    assert (nodes.accuracy, nodes.results) == (0.5, {})
    np.testing.assert_allclose(nodes.trace.times, np.linspace(0, 1, 21), atol=1e-6)
    nodes.heal()
    nodes.run(10)
    assert nodes.accuracy == 1


@pytest.mark.extended
def test_a_reading_does_not_begin_anew_and_changes_no_event():
    def played(is_read):
        calls = []
        nodes = Swarm(lambda *at: (calls.append(at), pull(*at, 60)), nodes=3, compute=EXACT)
        for action in ("cut", "heal", "pause", "kill", "heal"):
            nodes.run(0.3)
            assert not is_read or nodes.trace.presence[-1, 0]
            getattr(nodes, action)(*["n2"] * (action != "heal"))
            if is_read:
                assert ("n2" in nodes.peers) == (action != "kill") or action == "heal"
                assert nodes.trace.seconds == pytest.approx(nodes.seconds)
                assert len(nodes.trace.times) <= 21
        nodes.run()
        return nodes.trace.event_hash, nodes.ended_s, nodes.trace.marks, calls

    assert played(is_read=True) == played(is_read=False)


def test_a_killed_program_is_called_again_and_goes_on_from_its_checkpoint():
    nodes = Swarm(pull, nodes=2, compute=EXACT, node={"checkpoint_every_s": 0.2})
    nodes.run(0.8)
    nodes.kill("n2")
    nodes.run(2)
    nodes.heal()
    nodes.run()
    assert nodes.results["n1"] == 0 < nodes.results["n2"]
    assert nodes.ended_s["n2"] > 3.7


@pytest.mark.ci_cases("pause-0")
@pytest.mark.slow
@pytest.mark.parametrize("at", [0, 0.5])
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_program_that_never_comes_back_is_not_waited_for(fault, at):
    nodes = Swarm(pull, nodes=2, compute=EXACT)
    nodes.run(at)
    getattr(nodes, fault)("n2")
    nodes.run()
    assert list(nodes.results) == ["n1"]
    assert np.isnan(nodes.trace.accuracy[-1, 1])


@pytest.mark.slow
def test_a_stopped_program_saves_as_after_ctrl_c():
    nodes = ended(churn={"events": [{"at": 0.5, "stop": "n2"}, {"at": 3, "start": "all"}]})
    assert nodes.results["n2"] >= 9
    assert nodes.ended_s["n1"] < 2


@pytest.mark.slow
def test_random_churn_lasts_as_long_as_the_programs():
    def idle(rank, world_size):
        for _ in range(200):
            time.sleep(1)  # noqa: TID251
        pull(rank, world_size, steps=1)

    nodes = ended(idle, churn={"mode": "on-off", "state": "kept", "offline": 0.5, "session_s": 5})
    assert min(nodes.ended_s["n1"], nodes.ended_s["n2"]) > 300


def test_a_program_has_virtual_time_and_the_process_gets_its_own_back():
    def timed(rank, world_size):
        began = time.time()
        time.sleep(1000)  # noqa: TID251
        pull(rank, world_size)
        return time.time() - began

    before = time.time, sys.argv, sys.stdout, random.getstate()
    assert ended(timed, nodes=1).results["n1"] == pytest.approx(1001, abs=0.2)
    assert (time.time, sys.argv, sys.stdout, random.getstate()) == before


def test_the_seeds_of_one_program_do_not_disturb_another():
    torch = pytest.importorskip("torch")

    def draw(rank, world_size, seeds):
        joined, drawn = p2pfl.join("own", np.zeros(1), quiet=True), []
        for _ in range(3):
            if seeds and rank == 0:
                for seed in (torch.manual_seed, np.random.seed, random.seed):  # noqa: TID251
                    seed(0)
            joined.mix(np.zeros(1))
            drawn += [float(torch.rand(1)), np.random.rand(), random.random()]
            drawn.append(np.random.default_rng().random())
        return drawn

    calm, seeded = (ended(partial(draw, seeds=seeds)).results for seeds in (False, True))
    assert calm["n2"] == seeded["n2"]
    assert len({*calm["n1"], *calm["n2"]}) == 24


@pytest.mark.extended
@pytest.mark.parametrize("options", [{}, {"members": 2, "steps": 12}])
def test_a_seed_gives_the_same_figures_with_shuffling_and_dropout(options):
    torch = pytest.importorskip("torch")

    def train(rank, world_size):
        model = torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(4, 1))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with p2pfl.join("own", model, optimizer, **options) as joined:
            for x in torch.utils.data.DataLoader(torch.randn(24, 4), 2, shuffle=True):
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
                joined.step()
        joined.report(loss=model[1].weight.detach().norm())

    first, again, other = (ended(train, seed=seed) for seed in (1, 1, 2))
    assert first.loss == again.loss != other.loss
    assert first.trace.event_hash == again.trace.event_hash
    assert first.consensus_distance == 0 or not options
    assert ended(train, measure={"alone": True}).trace.scores_alone["n2"]["seconds"] < 10


def test_an_exception_fails_the_run_with_its_traceback_and_node():
    def fails(rank, world_size):
        pull(rank, world_size, steps=3 if rank == 1 else 10**9)
        return {}["missing"]

    pause = {"events": [{"at": 0, "until": 100, "pause": "n3"}]}
    with pytest.raises(ProgramError, match=r"(?s)of n2 .*in fails.*KeyError: 'missing'") as raised:
        ended(fails, nodes=3, faults=pause)
    assert isinstance(raised.value.__cause__, KeyError)


@pytest.mark.parametrize(
    ("program", "tables", "text"),
    [
        (lambda rank, size: None, {}, "n1 has ended without calling p2pfl.join"),
        (lambda: None, {}, r"cannot be called as <lambda>\(rank, world_size\)"),
        (lambda rank, size: p2pfl.join(f"s{rank}", np.ones(1)), {}, "has one swarm, 's0'"),
        (partial(pull, steps=0), {}, "has not called swarm.report"),
        (pull, {"partition": "dirichlet:0.1"}, "task.partition cannot apply to a program"),
        (pull, {"measure": {"fedavg": True}}, "measure.fedavg cannot apply"),
        (pull, {"adversary": {"attack": "gaussian"}}, "adversary.attack cannot apply"),
        (pull, {"lean": True}, "lean cannot apply"),
        ("absent.py:train", {}, "no such file"),
        ("quadratic", {}, "this task has no end"),
        ("quadratic", {"arguments": {"rate": 1}}, "needs a program"),
    ],
)
def test_a_mistake_gets_one_sentence(program, tables, text):
    with pytest.raises(ConfigError, match=text) as raised:
        _ = ended(program, **tables).accuracy
    assert "\n" not in str(raised.value)


def test_a_loss_that_is_not_reported_is_unknown():
    def scores(rank, world_size):
        p2pfl.join("own", np.ones(1)).report(accuracy=0.5, test_rows=10)

    assert np.isnan(ended(scores).trace.loss).all()


@pytest.mark.slow
def test_the_options_of_a_deployment_are_set_aside_and_named(tmp_path):
    options = {"state_dir": tmp_path / "state", "key_file": tmp_path / "absent", "topology": "ring"}
    notes = ended(arguments=options).trace.notes
    assert "the scenario has replaced these options of join: key_file, state_dir, topology" in notes
    assert not list(tmp_path.iterdir())


def test_a_scenario_runs_its_file_once_for_each_node_with_its_arguments(tmp_path):
    file = scenario_file(tmp_path)
    with pytest.raises(CodeError, match=r"own\.py is a program"):
        load(file)
    changes = ["arguments.rate=0.25", "duration.seconds=600", "expect.mean_accuracy=>=1"]
    trace = play(load(file, changes, allow_code=True), folder=tmp_path)
    assert passed(trace)
    assert trace.seconds < 2
    assert (figures(trace)["metrics.inverse"], figures(trace)["metrics.calls"]) == (4, 1)
    assert (tmp_path / "n2.log").read_text().startswith("I am 1\n")


@pytest.mark.slow
def test_each_program_is_compared_with_itself_alone_in_score_and_time(capsys):
    trace = ended(
        compute=EXACT | {"distribution": "factors", "factors": [1, 2]},
        faults={"events": [{"at": 1.5, "until": 2.5, "pause": "n2"}]},
        measure={"alone": True},
    ).trace
    scores = summary(trace, "")["scores"]["n2"]
    assert scores["alone"] == pytest.approx({"accuracy": 0.5, "seconds": 2}, rel=0.1)
    assert scores["swarm"] == pytest.approx({"accuracy": 1, "seconds": 3}, rel=0.1)
    assert figures(trace)["alone_accuracy"] == 0.5
    print_result(trace, Console(width=80), [], "")
    printed = " ".join(capsys.readouterr().out.split())
    assert "better in the swarm than alone for 2 of 2 nodes" in printed
    assert "n2 0.500 1.000 +0.500 2." in printed
    assert recording(trace, "")["gains"]["rows"][1]["places"] == [0.5, 1]
    assert recording(trace, "")["states"][-1] == 2 * str(PRESENCE.index("ended"))


def test_a_loop_that_goes_on_after_its_node_has_stopped_still_takes_time():
    assert ended(node={"stop": {"cycles": 1}}).ended_s["n1"] >= 1


@pytest.mark.extended
def test_a_run_whose_nodes_stop_is_replayed(tmp_path):
    scenario = load(scenario_file(tmp_path), ["arguments.steps=3"], allow_code=True)
    first = simulate(scenario, events=tmp_path / "events")
    assert simulate(scenario, recorded=read(tmp_path / "events")).event_hash == first.event_hash


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no signals for one thread")
def test_a_signal_ends_a_program_that_never_gives_way():
    def spins(rank, world_size):
        pull(rank, world_size, steps=1)
        while sys._current_frames()[main].f_code.co_name != "_next_request":
            pass
        while True:  # one that comes just before the simulator blocks does not wake it
            signal.pthread_kill(main, signal.SIGUSR1)
            threading.Event().wait(0.01)

    def fail(*_):
        signal.signal(signal.SIGUSR1, lambda *_: None)
        raise TimeoutError

    main, argv, before = threading.get_ident(), sys.argv, signal.signal(signal.SIGUSR1, fail)
    try:
        with pytest.raises(TimeoutError):
            ended(spins, nodes=1)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert sys.argv is argv


@pytest.mark.slow
def test_a_private_program_spends_no_real_budget_and_keeps_its_own_over_a_crash(tmp_path):
    torch = pytest.importorskip("torch")

    def train(rank, world_size):
        model = torch.nn.Linear(4, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        data = torch.randn(200, 4, generator=torch.manual_seed(rank)), torch.arange(200) % 2
        privacy = {"epsilon": 3, "data": "ward", "directory": str(tmp_path), "hours": 0}
        with p2pfl.join("own", model, optimizer, data=data, privacy=privacy) as joined:
            while joined.private_backward():
                optimizer.step()
                joined.step()

    nodes = Swarm(train, nodes=2, compute=EXACT, node={"privacy": {"epsilon": 2, "members": 2}})
    nodes.run(2)
    nodes.kill("n2")
    nodes.heal()
    nodes.run(1)
    assert 0 < nodes.trace.epsilon <= 2
    assert not list(tmp_path.iterdir())
