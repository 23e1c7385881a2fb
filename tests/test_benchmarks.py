"""The board and the recipes run, and their references are what they claim to be."""

import json
import math
import subprocess
import sys
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl import NodeConfig
from p2pfl.errors import ConfigError
from tests.integration.netns import needs_netns

torch = pytest.importorskip("torch")

BENCHMARKS = Path(__file__).parents[1] / "benchmarks"


@pytest.fixture
def load(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    return import_module


@pytest.fixture
def command(load, monkeypatch, capsys, caplog, tmp_path):
    """Run a benchmark's command line, and return its figures."""
    caplog.set_level("ERROR", "p2pfl")  # as the benchmarks do, but this is undone

    def run(line):
        words = [*line.split(), "--json", "--results", str(tmp_path / "results.jsonl")]
        monkeypatch.setattr(sys, "argv", words)
        load(words[0]).main()
        return json.loads(capsys.readouterr().out.splitlines()[-1])

    return run


@pytest.fixture
def blobs(load, monkeypatch):
    """The perceptron learns made-up rows, so that no data set need be installed."""
    work, generator = load("_recipes.work"), torch.Generator().manual_seed(0)
    y = torch.arange(2000) % 10
    x = torch.randn(10, 196, generator=generator)[y] + torch.randn(2000, 196, generator=generator)
    data = work.Data((x[200:], y[200:]), (x[:200], y[:200]), y[200:])
    recipe = replace(work.RECIPES["perceptron"], data=lambda: data)
    monkeypatch.setitem(work.RECIPES, "perceptron", recipe)
    return work.RECIPES


def test_every_rule_of_the_board_exists(load):
    for rule, switch in load("_board.rules").RULES.items():
        config = NodeConfig.model_validate(load("_shared.results").join_options(switch.keys))
        is_replaced = [resolve_name(name) != value for name, value in switch.names.items()]
        assert config.model_fields_set or any(is_replaced), rule


def test_a_difference_is_paired_by_seed(load):
    difference = load("_shared.results").difference
    assert difference([11, 53], [10, 50]) == pytest.approx((2, 1))
    assert difference([11], [10]) == (1, None)
    assert math.isnan(difference([1, math.inf], [1, 2])[0])


@pytest.mark.extended
def test_the_board_shows_what_a_rule_gains(command):
    (rows,) = command("board disjoint-sgd --without stages --seeds 10")["boards"].values()
    assert next(row for row in rows if row["figure"] == "early accuracy")["difference"] > 1


@pytest.mark.extended
def test_a_real_model_is_set_beside_its_references(load, monkeypatch):
    board, models = load("board"), load("_real.models")
    short = models.RECIPES["recommender"]._replace(steps=40)
    monkeypatch.setitem(models.RECIPES, "recommender", short)
    tree = SimpleNamespace(run=lambda case, seed, _: board.CASES[case](seed, ()))
    row = board.beside_references(tree, "recommender-thin-4", [1])
    assert float(row["pooled"]) < float(row["alone"]) < math.log(models.VOCABULARY)
    assert row["MB of gossip"] > 0 < row["MB of epochs"]


@pytest.mark.slow
def test_ddp_equals_fedavg_after_every_step_of_plain_sgd(load, blobs, monkeypatch):
    references = load("_recipes.references")
    monkeypatch.setattr(references, "FEDAVG_STEPS", 1)
    blobs["perceptron"] = replace(blobs["perceptron"], optimizer=torch.optim.SGD, score="loss")
    case = load("_recipes.cases").Case("perceptron", 0.2, 8, 5, slowness=(1, 3), skew=1)
    ddp = references.ddp(case, 10)
    assert ddp == pytest.approx(references.fedavg(case, 10), rel=1e-4)
    assert ddp["seconds"] == pytest.approx(15 * 3 * case.step_s)
    assert references.ddp_by_speed(case, 10)["seconds"] == pytest.approx(ddp["seconds"] / 2)


@pytest.mark.extended
def test_a_recipe_gains_from_its_swarm_and_no_run_is_paid_twice(command, blobs, tmp_path):
    (first,) = command("recipes disjoint --quick --runners alone")["disjoint"]
    alone, swarm = command("recipes disjoint --quick --runners alone epochs")["disjoint"]
    assert alone == first
    assert len((tmp_path / "results.jsonl").read_text().splitlines()) == 2
    assert alone["accuracy"] < 40 < 80 < swarm["accuracy"]
    assert swarm["models"] == 1


@pytest.mark.slow
def test_a_wrong_key_is_refused_before_any_run(load, command, tmp_path):
    load("recipes").check_keys(["result=mean", "gossip.staleness_exponent=0"])
    with pytest.raises(ConfigError, match="momentom"):
        command("recipes --set train.momentom=0")
    with pytest.raises(ConfigError, match="resnet is simulated"):
        command("recipes wide resnet --mbit 20")
    with pytest.raises(ConfigError, match="--plot needs real processes"):
        command(f"recipes wide resnet --plot {tmp_path / 'score.png'}")
    assert not (tmp_path / "results.jsonl").exists()


def test_a_mean_curve_ends_at_the_mean_time_and_score_of_its_seeds(load):
    runs = [
        {"seconds": 10, "curve": [(5, 60), (10, 80)]},
        {"seconds": 20, "curve": [(5, 40), (10, 70), (20, 90)]},
    ]
    seconds, scores = load("_recipes.picture").mean_curve(runs)
    assert (seconds[0], scores[0], seconds[-1], scores[-1]) == (7.5, 65, 15, 85)


BOTH_WAYS = """
import socket, time, _shared.line
_shared.line.enter_own_network()
_shared.line.limit(16)
with socket.create_server(("127.0.0.1", 0)) as server:
    ends = socket.create_connection(server.getsockname()), server.accept()[0]
began = time.monotonic()
for sender, receiver in [ends, ends[::-1]] * 25:
    sender.sendall(bytes(20_000))
    receiver.recv(20_000, socket.MSG_WAITALL)
print(time.monotonic() - began, _shared.line.carried_bytes())
"""


@pytest.mark.slow
@needs_netns
def test_both_directions_share_the_line_and_each_byte_counts_once():
    printed = subprocess.check_output([sys.executable, "-c", BOTH_WAYS], cwd=BENCHMARKS)
    seconds, carried = map(float, printed.split())
    assert 1e6 < carried < 1.2e6
    assert seconds > 0.4  # at 2 MB/s, of which the first 128 kB are free


@pytest.mark.parametrize(
    ("loss", "text"),
    [(5.5, "10.0 s or less"), (5, "10.0 s"), (4.75, "12.5 s"), (3.9, "over 20.0 s")],
)
def test_the_time_to_a_loss_lies_between_two_whole_runs(load, loss, text):
    runs = [{"whole s": 20, "loss": 4}, {"whole s": 10, "loss": 5}]
    assert load("device").time_to(loss, runs) == text


@pytest.mark.extended
@needs_netns
def test_a_runner_that_runs_out_of_time_loses_no_other_result(tmp_path):
    line = "tiny --device cpu --runners powersgd epochs --mbit 1 --steps 100 --limit-s 30 --profile"
    command = [sys.executable, BENCHMARKS / "device.py", *line.split(), "--logs", tmp_path]
    assert subprocess.run(command, capture_output=True).returncode == 1
    late, epochs = map(json.loads, (tmp_path / "results.jsonl").read_text().splitlines())
    assert late["failure"].startswith("stopped after 30 s")  # its 12 MB need 100 s
    assert "loss" not in late
    assert epochs["loss"] < math.log(1024) - 1
    assert not epochs["failure"]
    assert "sharing.step" in (tmp_path / "tiny-epochs-1mbit-100-m0.stacks").read_text()


@pytest.mark.parametrize("count", [1, 2, 3])
def test_niid_bench_gives_each_device_so_many_classes_and_leaves_none_out(load, count):
    shares = load("_skew.work").class_shares(f"classes:{count}", 10, 10, np.random.default_rng(0))
    assert np.count_nonzero(shares, axis=1).tolist() == [count] * 10
    assert shares.sum(0) == pytest.approx(1)


@pytest.mark.extended
def test_the_runners_of_skew_have_the_same_batches_and_fedavg_the_swarms_bytes(
    command, load, monkeypatch
):
    cases, nn = load("_skew.cases").CASES, torch.nn
    case = cases["graphs"]._replace(optimizer="sgd", rate=0.1, steps=12, published=50.0)
    monkeypatch.setitem(cases, "graphs", case)
    linear = {"graphs": lambda: nn.Sequential(nn.Flatten(), nn.Linear(320, 3))}
    monkeypatch.setattr("_skew.runners.MODELS", linear)
    monkeypatch.setattr("skew.SHORT_ROUND_STEPS", 1)
    monkeypatch.setattr("_shared.commit.Checkout.call", lambda _, call, *given: call(*given))
    monkeypatch.setattr(torch, "set_flush_denormal", bool)  # it would last into other tests

    pooled, epochs, _, _, fedavg, every_step, published = command(
        "skew graphs --seeds 1 --step-ms 0"
    )["graphs"]

    assert every_step["accuracy"] == pytest.approx(pooled["accuracy"], abs=0.1)
    assert fedavg["MB"] == pytest.approx(min(epochs["MB"], every_step["MB"]), rel=0.1)
    assert published["runner"].startswith("published")


def test_the_search_for_harm_confirms_a_loss_only_on_further_seeds(command, load, monkeypatch):
    def measure(_checkout, _function, number, repeat, mode, keys):
        if mode == "pooled":
            return {"accuracy": 10 if number == 1 else 90}
        losses = {0: 30 * (repeat == 0), 2: 5, 3: -1}
        return {"accuracy": 80 - (0 if keys else losses[number])}

    monkeypatch.setattr(load("_shared.commit").Checkout, "call", measure)
    found = command("harm --first 0 --count 3")
    assert [row["script"] for row in found["scripts"]] == [0, 2, 3]
    assert [(row["script"], row["gain"]) for row in found["repeated"]] == [(2, -5), (0, 0)]


def test_the_search_for_harm_repeats_a_long_run_that_loses_only_early(command, load, monkeypatch):
    def measure(_checkout, _function, number, _repeat, _mode, keys):
        loss = 0 if keys else 5 * number
        return {"accuracy": 80, "early accuracy": 70 - loss, "norm": 10 + loss}

    monkeypatch.setattr(load("_shared.commit").Checkout, "call", measure)
    found = command("harm --mode long --first 0 --count 2")
    assert [row["norm"] for row in found["scripts"]] == [10, 15]
    assert [(row["script"], row["early gain"]) for row in found["repeated"]] == [(1, -5)]


def test_long_runs_are_drawn_up_to_the_edge_of_what_trains(load):
    wide = load("_harm.wide")
    draws = [wide.draw_wide(number) for number in range(200)]
    norms = [one for one in draws if isinstance(one, wide.NormDraw)]
    plain = [one for one in draws if one not in norms]
    assert ("sgd", 0.3, 6, 8) in {(d.optimizer, d.rate, d.depth, d.batch_size) for d in plain}
    assert {one.loss_scale for one in plain} == {0.01, 1, 100}
    assert {one.momentum for one in norms} == {None, 0.01, 0.1, 0.3}
    assert "raw columns" in {one.inputs for one in norms}


def test_one_byte_a_weight_leaves_at_most_255_values(load):
    change = np.random.default_rng(0).normal(size=10_000).astype(np.float32)
    in_one_byte = load("_shared.rounding").in_one_byte
    assert len(np.unique(in_one_byte(change))) <= 255
    assert in_one_byte(change) == pytest.approx(change, abs=float(np.abs(change).max()) / 250)
    assert not in_one_byte(0 * change).any()


def test_a_weak_member_is_compared_with_a_dead_one_and_with_plain_gossip(
    command, load, monkeypatch
):
    def measure(_checkout, _function, number, _repeat, mode, keys):
        if mode.endswith("dead"):
            return {"accuracy": 80}
        if mode == "starved":
            return {"accuracy": 80 - 10 * number + len(keys)}
        return {"accuracy": 80, "own accuracy": 75 if keys else 60 + 15 * number}

    monkeypatch.setattr(load("_shared.commit").Checkout, "call", measure)
    found = command("harm --mode absence --faults starved stalls --first 0 --count 2")
    (starved,), (stalls,) = found["starved"]["repeated"], found["stalls"]["repeated"]
    assert (starved["script"], starved["gain"], starved["gain over plain"]) == (1, -10, -1)
    assert (stalls["script"], stalls["gain"], stalls["own gain"]) == (0, 0, -15)


@pytest.mark.extended
@pytest.mark.parametrize("stall_s", [0, 0.6])
def test_a_drawn_weak_member_starves_or_stalls_and_the_swarm_learns(load, stall_s):
    if not load("_race.course").DEBIAN_DATA.exists():
        pytest.skip("needs Debian's dataset-fashion-mnist")
    weak = load("_harm.weak_members")
    swarm = weak.GossipDraw(depth=0, devices=3, split="own classes", step_s=0.025, cycles=40)
    draw = weak.WeakMember(swarm, 0.1, 0.5, stall_s, is_relayed=True, gets_rows=True)
    figures = weak.weak_member(draw, 1, [], is_dead=False)
    assert len(figures) == (2 if stall_s else 1)
    assert all(accuracy > 40 for accuracy in figures.values())


@pytest.mark.extended
def test_a_drawn_network_with_batchnorm_learns_from_cameras(load):
    if not load("_race.course").DEBIAN_DATA.exists():
        pytest.skip("needs Debian's dataset-fashion-mnist")
    norms = load("_harm.batchnorm")
    swarm = norms.GossipDraw("torch", depth=1, devices=2, split="iid", step_s=0.05, cycles=25)
    assert norms.with_norms(norms.NormDraw(swarm, "cameras", 0.1, 0), 1, [])["accuracy"] > 30


@pytest.mark.extended
def test_a_drawn_absence_runs_with_classes_of_each_devices_own(load, monkeypatch):
    if not load("_race.course").DEBIAN_DATA.exists():
        pytest.skip("needs Debian's dataset-fashion-mnist")
    absences = load("_harm.absences")
    monkeypatch.setattr(absences, "SECONDS", 5)
    swarm = absences.GossipDraw(depth=0, devices=3, split="own classes", step_s=0.025)
    draw = absences.Absence(swarm, 3, "stop", data="", layer="", withholds_counts=False)
    assert absences.absence(draw, 1, [])["accuracy"] > 40


def test_the_sides_of_a_call_take_turns_and_are_compared_within_each(load, monkeypatch):
    calls, order, seconds = load("calls"), [], iter([2, 1, 10, 30, 8, 2])

    def part(bench):
        order.append(bench.package.name)
        yield "old", calls.Cost(next(seconds), 1, 1)
        if bench.package.name == "ours":
            yield "new", calls.Cost(5, 1, 1)

    monkeypatch.setitem(calls.PARTS, "made-up", part)
    old, new = calls.measure("made-up", "small", [Path("ours"), Path("theirs")], range(3))
    assert order == ["ours", "theirs", "theirs", "ours", "ours", "theirs"]
    assert (old["cpu_s"], old["cpu ratio"], old["range"]) == (8, 3, "2.00 to 4.00")
    assert (new["cpu_s"], new["cpu ratio"]) == (5, None)


@pytest.mark.extended
def test_a_call_is_timed_on_the_given_package_and_only_if_it_works(load, tmp_path):
    (tmp_path / "p2pfl.py").write_text("raise SystemExit('this package is broken')")
    calls, ours = load("calls"), BENCHMARKS.parent
    (row,) = calls.measure("start_node", "small", [ours, ours], range(1))
    assert min(row["cpu ratio"], row["wall ratio"], row["peak ratio"]) > 0
    with pytest.raises(SystemExit, match="this package is broken"):
        calls.measure("start_node", "small", [tmp_path, ours], range(1))


def test_flower_gets_every_round_that_steps_and_bytes_leave_time_for(load):
    rounds, case = load("_peers.rounds"), load("_peers.cases").CASES["convnet-20"]
    broadcast_s = 4 * 813_354 * 32 / 20e6
    assert rounds.plan(case, 5) == pytest.approx((4, (60 - 7 * broadcast_s) / 4))
    assert rounds.plan(case, 0.01).rounds == 6
    assert rounds.plan(case, 500) == pytest.approx((1, 60 - broadcast_s))
    assert sum(rounds.steps_in(number, 1.0, 0.4) for number in range(1, 11)) == 25


def test_gossips_share_is_its_time_to_the_best_score_of_flowers_best_settings(load):
    def seeds(*curve):
        return [{"curve": curve, "steps": 0}]

    races = {
        "flower (1 s)": seeds((30, 2.5), (60, 2.4)),
        "flower (2 s)": seeds((30, 2.0), (63, 2.1)),
        "gossip": seeds((10, 2.05), (15, 1.9), (60, 1.5)),
        "alone": seeds((60, 3.0)),
    }
    rows = load("peers").rows_over_time(load("_peers.cases").CASES["transformer-20"], races)
    assert [row["share"] for row in rows] == [None, None, "0.25", "never"]


@pytest.mark.extended
@needs_netns
def test_real_nodes_race_and_their_figures_are_kept(tmp_path):
    results = tmp_path / "results.jsonl"
    line = "peers.py transformer-100 --runners gossip --seconds 2 --json --results"
    printed = subprocess.check_output([sys.executable, *line.split(), results], cwd=BENCHMARKS)
    (row,) = json.loads(printed.splitlines()[-1])["transformer-100"]
    assert 0 < row["best"] < 6  # an untrained model has 5.6
    assert len(results.read_text().splitlines()) == 1
