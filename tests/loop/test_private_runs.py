"""Runs by epochs with `privacy=` and with Opacus: what they spend, and what they send."""

import asyncio
from contextlib import suppress
from functools import partial

import numpy as np
import pytest

from p2pfl.core.wire.wire import encode
from p2pfl.epochs.training.sharing import Sharing
from p2pfl.errors import ConfigError, PartialResultError
from p2pfl.learning.datasets import digits
from p2pfl.learning.private.private import Mechanism
from p2pfl.sim.network import Network
from tests.loop.programs import Loops, join
from tests.loop.test_at_most import killed_after, unequal

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings(
        "ignore:Secure RNG", "ignore:Full backward hook", "ignore:Optimal order"
    ),
]

X, Y = (torch.tensor(one[:120]) for one in digits().train)
STEPS = 12


class Member:
    """A script whose `kind` is plain, own, or one of Opacus: hooks, ghost, or either in pieces."""

    def __init__(self, name, kind, folder, x=X, clip=1.0, test="own", wait_for=2):
        self.name, self.kind, self.x, self.clip, self.wait_for = name, kind, x, clip, wait_for
        self.privacy, self.folder, self.steps = {"test": test}, folder, []

    def join(self):
        torch.manual_seed(0)
        self.model, self.loss, options = nn.Linear(64, 10), nn.CrossEntropyLoss(), {}
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.5, weight_decay=0.01)
        self.optimizer.register_step_pre_hook(lambda *_: self.steps.append(1))
        self.loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(self.x, Y), 30)
        if self.kind == "own":
            budget = {
                "epsilon": 3,
                "steps": STEPS,
                "data": "d",
                "directory": str(self.folder / self.name),
            }
            self.loader, options = None, {"privacy": budget | self.privacy, "data": (self.x, Y)}
        elif self.kind != "plain":
            self.add_opacus()
            options = {"privacy": self.privacy}
        return join(self.model, self.optimizer, name=self.name, **options)

    def add_opacus(self):
        self.engine = pytest.importorskip("opacus").PrivacyEngine(accountant="rdp")
        from opacus.utils.batch_memory_manager import BatchMemoryManager

        _, self.optimizer, *loss, self.loader = self.engine.make_private(
            module=self.model,
            optimizer=self.optimizer,
            criterion=self.loss,
            data_loader=self.loader,
            noise_multiplier=1.0,
            max_grad_norm=self.clip,
            grad_sample_mode=self.kind.split()[0],
        )
        self.loss = loss[0] if loss else self.loss
        if "pieces" in self.kind:
            self.loader = BatchMemoryManager(
                data_loader=self.loader, max_physical_batch_size=8, optimizer=self.optimizer
            ).__enter__()

    def score(self):
        return float(nn.functional.cross_entropy(self.x @ self.model.weight.detach().T, Y))

    def train(self, swarm, batch):
        self.optimizer.zero_grad()
        if self.kind == "own":
            assert swarm.private_backward()
        else:
            self.loss(self.model(batch[0]), batch[1]).backward()
        self.optimizer.step()
        swarm.step(self.score())

    def __call__(self, meets=False, epochs=3, at_most=None):
        with self.join() as swarm:
            for epoch in swarm.epochs(epochs, self.loader, wait_for=self.wait_for, at_most=at_most):
                for batch in epoch:
                    self.train(swarm, batch)
                if meets:
                    with swarm.together():
                        swarm.mean(self.score(), rows=len(Y))
                        swarm.is_best(self.score())  # by mistake, not the mean
                swarm.report(1 / (1 + self.score()), self.score(), test_rows=len(Y))
        self.status, self.seal = swarm.status(), swarm.provenance.sealed.seal


@pytest.mark.ci_cases
@pytest.mark.parametrize("kind", ["own", "hooks", "ghost", "hooks pieces", "ghost pieces"])
def test_a_fast_member_takes_its_plan_and_no_more_despite_a_crash(kind, tmp_path):
    loops, a, b = unequal(), Member("a", kind, tmp_path), Member("b", kind, tmp_path)

    async def twice():
        await killed_after(loops, 6, a.steps, a)
        await loops.run("a", a)

    async def both():
        await asyncio.gather(twice(), loops.run("b", b))

    loops.play(both)
    assert len(a.steps) == len(b.steps) == STEPS
    assert a.seal.is_complete
    assert torch.equal(a.model.weight, b.model.weight)
    if kind == "own":
        assert all(2.99 < one.status["privacy"]["spent"] <= 3 for one in (a, b))
    else:
        assert b.engine.accountant.history == [(1.0, 0.25, STEPS)]
        assert b.status["own_steps"] == STEPS


@pytest.mark.extended
def test_private_steps_begin_at_the_common_model_even_after_a_wait(tmp_path, monkeypatch):
    is_common, step = [], Sharing.step

    def noting(sharing, *arguments):
        is_common.append(sharing.is_at_common_model)
        step(sharing, *arguments)

    monkeypatch.setattr(Sharing, "step", noting)
    unequal().together(a=Member("a", "own", tmp_path), b=Member("b", "own", tmp_path))
    assert sum(is_common) >= 2 * (STEPS - 2)  # each has to ask first


@pytest.mark.ci_cases("ghost pieces-own-plain")
@pytest.mark.parametrize(
    ("kind", "test", "peer"),
    [
        ("own", "own", "plain"),
        ("hooks", "own", "plain"),
        ("hooks", "own", "hooks"),
        ("ghost pieces", "own", "plain"),
        ("own", "public", "plain"),
    ],
)
def test_a_record_changes_no_byte_if_no_gradient_passes(kind, test, peer, tmp_path, monkeypatch):
    """Scores that are declared public do change bytes, which shows that the test would notice."""
    monkeypatch.setattr("p2pfl.learning.private.private.MARGIN", 0.0)
    receive = Network._receive

    def messages(x, folder):
        sent = []

        def tap(network, packet, source):
            sent.append(encode(packet))
            return receive(network, packet, source)

        monkeypatch.setattr(Network, "_receive", tap)
        seeded = partial(Mechanism, random_bytes=np.random.default_rng(0).bytes)
        monkeypatch.setattr("p2pfl.learning.private.private.Mechanism", seeded)
        a, b = Member("a", kind, folder, x, 0.0, test), Member("b", peer, folder)
        unequal().together(a=partial(a, meets=True), b=partial(b, meets=True))
        assert a.seal.is_complete
        return sent

    one, other = (
        messages(X, tmp_path / "1"),
        messages(torch.cat([1 - X[:1], X[1:]]), tmp_path / "2"),
    )
    assert len(one) > 4 * STEPS
    assert (one == other) == (test == "own")


@pytest.mark.extended
def test_in_a_mix_a_slow_private_member_does_its_whole_plan_and_each_states_its_own(tmp_path):
    kinds = {"a": "plain", "b": "own", "c": "hooks"}
    members = {name: Member(name, kind, tmp_path, wait_for=3) for name, kind in kinds.items()}
    unequal().together(**members)
    a, b, c = members.values()
    assert len(a.steps) > len(b.steps) == len(c.steps) == STEPS
    stated = {
        one.name: (
            {f.name: f.value for f in one.facts if f.name in ("epsilon", "noise")},
            one.rows,
            len(one.scores),
        )
        for one in a.seal.receipts
    }
    assert stated == {
        "a": ({}, 120, 1),
        "b": ({"epsilon": "3"}, 0, 0),
        "c": ({"noise": "Opacus"}, 120, 0),
    }


def test_a_restart_of_a_seeded_script_draws_other_noise(tmp_path):
    def first_draw():
        with Member("a", "hooks", tmp_path).join():
            return float(torch.randn(1))

    assert len(*Loops().together(a=lambda: {first_draw() for _ in range(3)})) == 3


def test_a_restart_draws_other_noise_if_the_script_seeds_after_join(tmp_path):
    def first_noise():
        member = Member("a", "hooks", tmp_path)
        with member.join() as swarm:
            torch.manual_seed(7)
            member.train(swarm, (0 * X, Y))  # which leaves only noise in the matrix's gradient
            return float(member.model.weight.grad.sum())

    assert len(*Loops().together(a=lambda: {first_noise() for _ in range(3)})) == 3


@pytest.mark.parametrize(
    ("kind", "first", "second", "most"),
    [("hooks", {}, {"epochs": 6}, STEPS), ("own", {"at_most": 0.5}, {}, STEPS // 2)],
)
def test_a_restart_cannot_raise_the_limit(kind, first, second, most, tmp_path, caplog):
    loops, a = unequal(), Member("a", kind, tmp_path, wait_for=1)

    async def twice():
        await killed_after(loops, 4, a.steps, partial(a, **first))
        with suppress(PartialResultError):  # it may have lost most of its few steps
            await loops.run("a", partial(a, **second))

    loops.play(twice)
    assert len(a.steps) == most
    assert f"a limit of {most} private steps" in caplog.text


@pytest.mark.parametrize(("kind", "at_most"), [("plain", None), ("plain", 1), ("hooks", None)])
def test_a_restart_with_opacus_tells_of_steps_without_noise(
    kind, at_most, tmp_path, monkeypatch, caplog
):
    monkeypatch.setitem(globals(), "join", partial(join, resume=True))

    def fails(member, at_most):
        with member.join() as swarm:
            for epoch in swarm.epochs(3, member.loader, wait_for=1, at_most=at_most):
                for batch in epoch:
                    member.train(swarm, batch)
                raise KeyError

    def program():
        for one in kind, "hooks":
            with pytest.raises(KeyError):
                fails(Member("a", one, tmp_path), at_most)
        last()

    last = Member("a", "hooks", tmp_path, wait_for=1)
    Loops().together(a=program)
    assert last.seal.receipts[0].fact("noise") == ("Opacus" if kind == "hooks" else "in some steps")
    assert ("void the epsilon" in caplog.text) == (kind == "plain")


@pytest.mark.parametrize("train", [{}, {"guard": True}])
def test_who_asks_for_the_guard_is_told_that_it_is_off(train, tmp_path, monkeypatch, caplog):
    monkeypatch.setitem(globals(), "join", partial(join, train=train))
    Loops().together(a=Member("a", "own", tmp_path, wait_for=1))
    assert ("train.guard does nothing" in caplog.text) == bool(train)


@pytest.mark.extended
def test_all_are_told_that_the_best_model_ignores_a_withheld_score(tmp_path, caplog):
    a, b = Member("a", "own", tmp_path), Member("b", "plain", tmp_path)
    Loops().together(a=partial(a, meets=True), b=partial(b, meets=True))
    assert caplog.text.count("the best model was chosen without a,") == 2


@pytest.mark.parametrize(
    ("kind", "script", "error", "message"),
    [
        ("own", lambda one: one.join().epochs(3, [0] * 4), ConfigError, "would tell the rows"),
        ("own", lambda one: one.join().steps(13), ConfigError, "privacy.steps = 12"),
        ("own", lambda one: one.join().steps(12, at_most=2), ConfigError, "give at most 1"),
        ("own", lambda one: one(meets=True), ConfigError, "no noise covers this member's score"),
        ("own", lambda one: (one(), one()), ConfigError, "spent their privacy budget"),
        ("hooks", lambda one: one.join().steps(12, at_most=2), ConfigError, "give at most 1"),
    ],
)
def test_what_would_send_or_spend_more_is_refused(kind, script, error, message, tmp_path):
    member = Member("a", kind, tmp_path, wait_for=1)

    def program():
        with pytest.raises(error, match=message):
            script(member)

    Loops().together(a=program)
    assert len(member.steps) <= STEPS


@pytest.mark.parametrize("has_generator", [False, True])
def test_no_seed_gives_the_noise_of_opacus(has_generator, tmp_path, caplog):
    member = Member("a", "hooks", tmp_path)

    def first_noise():
        with member.join() as swarm:
            torch.manual_seed(7)
            member.train(swarm, (0 * X, Y))  # which leaves only noise in the matrix's gradient
            source = member.optimizer.generator or torch.default_generator
            return 30 * member.model.weight.grad, source.initial_seed()

    def add_opacus():
        Member.add_opacus(member)
        member.optimizer.generator = torch.Generator().manual_seed(7) if has_generator else None

    member.add_opacus = add_opacus
    ((noise, last_seed),) = Loops().together(a=first_noise)
    assert float(noise.std()) == pytest.approx(1, abs=0.1)
    for seed in 7, last_seed:
        guess = torch.randn(noise.shape, generator=torch.Generator().manual_seed(seed))
        assert abs(float((guess * noise).mean())) < 0.2
    assert ("cannot be repeated exactly" in caplog.text) == has_generator


@pytest.mark.each_choice
@pytest.mark.parametrize("kind", ["own", "hooks"])
@pytest.mark.parametrize("listed", [[], list("0123456789")])
def test_unlisted_classes_stay_here_and_stop_a_run(kind, listed, tmp_path, monkeypatch):
    rows, sent, receive, plain_join = torch.utils.data.TensorDataset, [], Network._receive, join

    def tap(network, packet, source):
        sent.append(repr(packet.extensions))
        return receive(network, packet, source)

    def join_with_classes(*parts, data=None, **options):
        return plain_join(*parts, classes=listed, data=data and rows(*data), **options)

    monkeypatch.setattr(Network, "_receive", tap)
    monkeypatch.setattr(rows, "classes", ["healthy", "measles"], raising=False)
    monkeypatch.setitem(globals(), "join", join_with_classes)
    members = {name: Member(name, kind, tmp_path) for name in "ab"}

    def refused():
        with pytest.raises(ConfigError, match=r"does not send its classes.*classes=\["):
            members["a"]()

    if listed:
        Loops().together(**members)
        assert sent
    else:
        Loops().together(a=refused)
    assert "measles" not in "".join(sent)


@pytest.mark.extended
def test_a_private_loop_without_listed_classes_is_refused_and_keeps_its_budget(tmp_path):
    def member(name):
        data = torch.utils.data.TensorDataset(X, Y)
        data.classes, model = list("abcdefghij"), nn.Linear(64, 10)
        optimizer = torch.optim.SGD(model.parameters(), 0.5)
        budget = {"epsilon": 3, "steps": STEPS, "data": "d", "directory": str(tmp_path / name)}
        pace = {"hours": 0.001, "members": 2}
        options = {"name": name, "minutes": 1, "privacy": budget | pace, "data": data}
        with pytest.raises(ConfigError, match="does not send its classes"):
            join(model, optimizer, **options)
        with join(model, optimizer, classes=data.classes, **options) as swarm:
            left = swarm._session.learner.budget.steps_left
            while swarm.private_backward():
                optimizer.step()
                swarm.step()
            return left, swarm._session.started().node.state.mixes > 0

    found = Loops().together(a=lambda: member("a"), b=lambda: member("b"))
    assert list(found) == [(STEPS, True)] * 2
