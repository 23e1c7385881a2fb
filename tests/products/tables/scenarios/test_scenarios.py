"""Scenarios whose nodes learn from tables."""

import pytest

from p2pfl.errors import ConfigError
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.scenarios.files import node_tables
from p2pfl.scenario.checks import passed
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.baseline import with_baselines
from p2pfl.scenario.sim_engine.stage_sim import simulate
from tests.products.tables.made_up import patients, write

READING = 'table = {label = "state", ignore = ["cost"]}'


@pytest.fixture
def scenario(tmp_path):
    write(tmp_path / "all.csv", patients(300))
    write(tmp_path / "young.csv", patients(150, 1, ages=(20, 45)))
    write(tmp_path / "old.csv", patients(150, 2, ages=(45, 80)))

    def scenario(task, *changes, nodes=2):
        path = tmp_path / "made.toml"
        path.write_text(
            f"nodes = {nodes}\nduration.seconds = 2\nmeasure.samples = 3\n[task]\n{task}"
        )
        return load(str(path), changes)

    return scenario


def parts(scenario, folder):
    tables = node_tables(scenario, folder)
    return [Site(file, tables.config).table for file in tables.files.values()]


@pytest.mark.slow
def test_a_file_per_node_learns_like_pooled_rows_and_replays(scenario):
    task = f'tables = ["young.csv", "old.csv"]\n{READING}'
    first = simulate(scenario(task, "measure.pooled=true"))
    trace = with_baselines(first)
    assert trace.accuracy[-1].min() > 0.85
    assert trace.baselines["pooled"][-1] > 0.85
    assert trace.baseline_losses["pooled"][0] == pytest.approx(trace.loss[0, 0])
    assert first.metrics["auc"][-1].mean() > 0.95
    assert (simulate(first.scenario).accuracy[-1] == first.accuracy[-1]).all()


def test_a_named_node_gets_the_value_or_the_file_of_its_name(scenario, tmp_path):
    by_ward = scenario(
        f'name = "all.csv"\n{READING}', "task.split_by=ward", "topology=edges:West--east"
    )
    first, _ = parts(by_ward, tmp_path)
    assert first.features["ward"].levels == ("west",)
    by_file = scenario(f'tables = ["young.csv", "old.csv"]\n{READING}', "topology=edges:young--old")
    assert node_tables(by_file, tmp_path).files[0].name == "old.csv"


def test_one_file_is_split_by_the_values_of_a_column_into_bands_or_at_random(scenario, tmp_path):
    task = f'name = "all.csv"\n{READING}'
    east, west = parts(scenario(task, "task.split_by=Ward"), tmp_path)
    assert (east.features["ward"].levels, east.rows + west.rows) == (("east",), 300)
    young, _, old = parts(scenario(task, "task.split_by=age", nodes=3), tmp_path)
    assert young.features["age"].values.max() < old.features["age"].values.min()
    assert young.rows == pytest.approx(100, abs=2)
    assert [one.rows for one in parts(scenario(task, "task.partition=iid"), tmp_path)] == [150, 150]


@pytest.mark.slow
def test_a_private_swarm_with_a_member_without_data_spends_its_budget(scenario):
    changes = "task.split_by=ward", 'task.no_data=["n1"]', "privacy={epsilon=3, hours=0, members=2}"
    trace = simulate(scenario(f'name = "all.csv"\n{READING}', *changes, nodes=3))
    assert trace.steps > 0
    assert any("taken as public" in note for note in trace.notes)


@pytest.mark.parametrize(
    ("task", "said"),
    [
        (f'name = "all.csv"\nsplit_by = "ward"\n{READING}', "set nodes = 2"),
        (f'name = "all.csv"\nsplit_by = "town"\n{READING}', "no column 'town'"),
        (f'tables = ["old.csv"]\n{READING}', "set nodes = 1"),
        (f'tables = ["program.py"]\n{READING}', "no csv"),
        ('name = "all.csv"', "task.table.label"),
        ('name = "digits"\nsplit_by = "ward"', "needs a table"),
    ],
)
def test_what_does_not_fit_names_the_fix(scenario, task, said):
    with pytest.raises(ConfigError, match=said):
        simulate(scenario(task, nodes=3))


@pytest.mark.slow
def test_no_sample_clinic_loses_by_training_with_the_others():
    trace = simulate(load("clinics", ["measure.samples=30"]))
    assert passed(trace)
    verdicts = [note for note in trace.notes if "alone / swarm" in note]
    assert len(verdicts) == 3
    assert not any("worse" in verdict for verdict in verdicts)
