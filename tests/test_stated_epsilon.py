"""Report, export and status state the epsilon that was spent, whatever came between two starts."""

import asyncio
import math
import re
import shutil
import threading
from bisect import bisect
from statistics import NormalDist

import numpy as np
import pytest

import p2pfl
from p2pfl.core.privacy.budget import Budget
from p2pfl.errors import LearnerError, PartialResultError, ProtectionError
from p2pfl.storage import privacy_mark
from tests.cli.commands import json_output, output
from tests.storage.test_protection import TASK
from tests.tiers import seeds

DELTA = 1e-5


class Site:
    """A real node alone, and a count of its noisy releases that does not read the ledger."""

    def __init__(self, root, monkeypatch, *, by_epochs):
        self.root, self.state, self.sigmas = root, root / "node", []
        (root / "task.py").write_text(TASK + "epochs = 2" * by_epochs)
        take, admit = Budget.take, Budget.admit

        def counted_take(budget):
            self.gate()
            taken = take(budget)
            self.sigmas.append(budget.sigma)
            return taken

        def counted_admit(budget, records, noisy, ids=None):
            def count(records, sigma):
                self.sigmas.append(sigma)
                return noisy(records, sigma)

            admit(budget, records, count, ids)

        monkeypatch.setattr(Budget, "take", counted_take)
        monkeypatch.setattr(Budget, "admit", counted_admit)

    def spent(self):
        """Gaussian releases compose to one; Balle and Wang, 2018, Theorem 8, give its epsilon."""
        mu, phi = math.hypot(*(1 / sigma for sigma in self.sigmas)), NormalDist().cdf

        def minus_delta(eps):
            return math.exp(eps) * phi(-mu / 2 - eps / mu) - phi(mu / 2 - eps / mu)

        return bisect(range(150_000), -DELTA, key=lambda n: minus_delta(n / 1e4)) / 1e4

    async def start(self, *, stop_after=math.inf, next_run=False, may_change=True, **privacy):
        """Train to the end, or for so many releases; return the status."""
        privacy |= {"members": 1, "hours": 0, "directory": str(self.root / "budgets")}
        local = {"bind": "127.0.0.1", "mdns": False, "state_dir": self.state, "members": 1}
        options = {"privacy": privacy, "next_run": next_run, "change_protection": may_change}
        last = len(self.sigmas) + stop_after
        loop, is_stopping = asyncio.get_running_loop(), threading.Event()
        reached = loop.create_future()

        def gate():
            """Hold back the next step, so that the machine's speed cannot change the history."""
            if len(self.sigmas) >= last:
                if not is_stopping.is_set():
                    loop.call_soon_threadsafe(reached.set_result, None)
                assert is_stopping.wait(60)
                raise LearnerError("the test has stopped this node")

        self.gate = gate
        has_raised = False
        try:
            async with (
                p2pfl.start_node(task=str(self.root / "task.py"), **local, **options) as node,
                asyncio.TaskGroup() as tasks,
            ):
                stopped = tasks.create_task(node.stopped())
                await asyncio.wait([stopped, reached], return_when=asyncio.FIRST_COMPLETED)
                is_stopping.set()
                await node.stop()
        except PartialResultError:  # a rollback or a lower limit has cost it steps
            has_raised = True
        assert has_raised == bool((node.status()["progress"] or {}).get("is_partial"))
        return node.status()

    def exported(self, *options):
        output("export", self.state, out := self.root / "out.safetensors", "--overwrite", *options)
        return privacy_mark.read(out)

    def reported(self):
        return json_output("report", self.state)["sites"][0]["facts"]

    def assert_is_spent(self, stated):
        """It may be rounded up to two decimals, but never down."""
        epsilon = float(re.search(r"[\d.]+", str(stated))[0])
        assert self.spent() - 1e-4 <= epsilon <= self.spent() + 0.0101


@pytest.mark.ci_cases("1")
@pytest.mark.parametrize("seed", seeds(slow=2, extended=14))
async def test_every_stated_epsilon_is_that_of_the_steps_taken(seed, tmp_path, monkeypatch):
    rng, site = np.random.default_rng(seed), Site(tmp_path, monkeypatch, by_epochs=seed % 2)
    backups, seals = [], set()
    for event in ["stop", *rng.choice(["stop", "kill", "rollback", "end"], 3), "end"]:
        spent = site.spent() if backups else 0
        epsilon = round(spent * rng.choice([0.4, 1.1, 1.1]) + rng.uniform(0.3, 1.5), 3)
        status = await site.start(
            epsilon=epsilon,
            steps=int(rng.choice([8, 12, 16])),
            stop_after=math.inf if event == "end" else rng.integers(3, 8),
            # a next run is refused unless the budget pays for one of its steps
            next_run=bool(seals and rng.integers(4) and epsilon > 1.1 * spent),
        )
        site.assert_is_spent(status["privacy"]["spent"])
        site.assert_is_spent(status["privacy"]["text"])
        site.assert_is_spent(site.exported("--model", "latest"))
        models = json_output("models", site.state)["models"]
        if event == "end" and {one["id"] for one in models if "sealed" in one["names"]} - seals:
            site.assert_is_spent(site.reported()["epsilon"])
            site.assert_is_spent(site.exported("--model", "sealed"))
        seals |= {one["id"] for one in models if "sealed" in one["names"]}
        if event == "kill":  # it leaves the ledger and the quota, but no checkpoint of this start
            for file in backups[-1].glob("checkpoint*"):
                shutil.copy(file, site.state)
        elif event == "rollback":
            shutil.rmtree(site.state)
            shutil.copytree(rng.choice(backups), site.state)
        backups.append(shutil.copytree(site.state, tmp_path / f"backup-{len(backups)}"))
    assert seals


@pytest.mark.slow
@pytest.mark.parametrize("label", ["same", "other"])
async def test_a_lower_limit_does_not_hide_what_the_model_has(label, tmp_path, monkeypatch, caplog):
    site = Site(tmp_path, monkeypatch, by_epochs=True)
    await site.start(epsilon=8, steps=12, data="same", stop_after=6)
    least, most = site.spent(), site.spent() + 0.01
    if label == "other":
        # Python would take its cached bytecode for a file of the same length and second
        (tmp_path / "task.py").write_text(TASK.replace("(0, 1,", "(2.0, 3,") + "epochs = 2")
    await site.start(epsilon=1, steps=12, data=label)
    stated = site.reported()["epsilon"]
    assert 3 < least <= float(stated) <= most
    assert site.exported() == f"epsilon {stated}, delta 1e-05"
    assert ("cannot take that back" in caplog.text) == (label == "same")


@pytest.mark.slow
async def test_after_a_lost_ledger_neither_report_nor_export_claims_one(tmp_path, monkeypatch):
    site = Site(tmp_path, monkeypatch, by_epochs=True)
    await site.start(epsilon=8, steps=12, stop_after=4)
    shutil.rmtree(tmp_path / "budgets")
    await site.start(epsilon=1, steps=12, next_run=True)
    output("report", site.state, "--out", page := tmp_path / "report.html")
    assert "may not have paid for all its steps" in page.read_text("utf-8")
    assert "Without added noise" in page.read_text("utf-8")
    assert "overall scores during training" not in page.read_text("utf-8")
    assert site.exported() == site.reported()["epsilon"] == "unknown"


@pytest.mark.slow
async def test_an_older_copy_of_the_ledger_is_refused_and_remembered(tmp_path, monkeypatch, caplog):
    site = Site(tmp_path, monkeypatch, by_epochs=True)
    await site.start(epsilon=3, steps=8, stop_after=2)
    backup = shutil.copytree(tmp_path / "budgets", tmp_path / "backup")
    await site.start(epsilon=3, steps=8, stop_after=2)
    assert "older copy" not in caplog.text
    shutil.copytree(backup, tmp_path / "budgets", dirs_exist_ok=True)
    with pytest.raises(ProtectionError, match="put back the newest ledger"):
        await site.start(epsilon=3, steps=8, stop_after=2, may_change=False)
    await site.start(epsilon=3, steps=8, stop_after=2)
    status = await site.start(epsilon=3, steps=8)
    assert caplog.text.count("older copy") == 1
    assert "may have spent more" in status["privacy"]["text"]
    assert site.exported() == site.reported()["epsilon"] == "unknown"
