"""The example of a recommender learns, refuses unknown ids, and takes new users at a restart."""

import runpy
from pathlib import Path

import numpy as np
import pytest

from p2pfl.errors import TaskError
from p2pfl.learning.task import build_learner, find_task

pytest.importorskip("torch", reason="torch is missing")

EXAMPLE = str(Path(__file__).parents[2] / "examples" / "recommender.py")


def test_a_shop_keeps_its_users_when_more_of_them_come(tmp_path, monkeypatch):
    def start(users):
        monkeypatch.setenv("USERS", str(users))
        return build_learner(find_task(EXAMPLE, allow_code=True), swarm="shops", seed=0)

    purchases = tmp_path / "anna.csv"
    monkeypatch.setenv("INTERACTIONS", str(purchases))
    np.savetxt(purchases, runpy.run_path(EXAMPLE)["made_up"](1000, 10), "%d", ",")
    shop = start(10)
    first = shop.initial()
    weights = first + shop.step(first, 40, None).delta
    recall = shop.evaluate(weights).metrics["recall"]
    assert shop.evaluate(first).metrics["recall"] < 0.1 < 0.3 < recall

    with purchases.open("a") as file:
        file.write("0,0\n10,5\n")
    with pytest.raises(TaskError, match="the id 10, but the embedding 'users' has 10 rows"):
        shop.reload()

    larger = start(20)
    np.testing.assert_array_equal(larger.initial(), first)
    larger.restore(shop.state())
    assert larger.samples == shop.samples + 1
    assert larger.evaluate(weights).metrics["recall"] == pytest.approx(recall, abs=0.011)
