"""The four assumptions of docs/training-loop.md: each is followed, or the user is told."""

import copy
import gc
import weakref
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.utils import prune
from torch.optim.lr_scheduler import MultiStepLR

from p2pfl.cli.inspect import format_status
from p2pfl.config import DeviceConfig
from p2pfl.errors import TaskError
from p2pfl.sim.threads import sleep
from tests.loop import habits
from tests.loop.habits import ITEMS, LABELS, RATE, Run
from tests.loop.programs import join, meet, polling, virtually
from tests.loop.rounds import loop, near
from tests.loop.test_contract import callback_of, lightning_net, lightning_trainer
from tests.loop.test_rounds import EAST, Slope

pytestmark = pytest.mark.slow
ROUNDS = {"members": 2, "steps": 100}
both_modes = pytest.mark.parametrize("options", [{}, ROUNDS], ids=["gossip", "rounds"])


def alone(loops, run=None, **options):
    run = run or Run()
    loops.use("a")
    run.join(0, **options)
    return run


def rates(run):
    run.swarm.sync()
    return run.swarm._session.state.rule.schedule.rates


# --- what trains is what was joined -------------------------------------------------------------


def with_masters(run, *, copies_late=False, levels=0):
    pairs = [(one, one.detach().double()) for one in run.model.parameters()]
    run.optimizer = torch.optim.Adam([master for _, master in pairs], RATE)

    def copy_in():
        for one, master in pairs:
            one.data.copy_((master * levels).round() / levels if levels else master)

    def step():
        if copies_late:
            copy_in()
        run.backward()
        for one, master in pairs:
            master.grad = one.grad.double()
        run.optimizer.step()
        if not copies_late:
            copy_in()

    run.step = step


def with_masters_copied_late(run):
    with_masters(run, copies_late=True)


def with_latent_weights(run):
    with_masters(run, levels=16)


MASTERS = [with_masters, with_masters_copied_late, with_latent_weights]


@pytest.mark.ci_cases("with_latent_weights-dtype1")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("habit", MASTERS)
@virtually
def test_the_master_weights_of_a_lone_loop_are_those_of_a_plain_one(loops, habit, dtype):
    def masters(*, joins):
        run = Run()
        run.model.to(dtype)
        habit(run)
        (alone(loops, run) if joins else run).train(30)
        return nn.utils.parameters_to_vector(run.optimizer.param_groups[0]["params"])

    assert torch.equal(masters(joins=True), masters(joins=False))


@virtually
def test_master_weights_do_not_overwrite_what_the_program_has_written_after_its_step(loops):
    with_masters(run := Run())
    habits.clamps(run)
    alone(loops, run).train(5)
    assert run.model[0].weight.abs().max().item() == pytest.approx(0.8)


def prunes_for_a_while(run):
    prune.identity(run.model[0], "weight")
    run.train(90)
    prune.remove(run.model[0], "weight")
    run.train(10)


def unfreezes(run):
    run.model[:2].requires_grad_(False)
    run.train(20)
    run.model.requires_grad_(True)
    run.train(80)


@pytest.mark.ci_cases("with_masters_copied_late-rounds")
@pytest.mark.each_choice
@both_modes
@pytest.mark.parametrize("habit", [*MASTERS, prunes_for_a_while, unfreezes])
def test_each_member_learns_the_items_of_the_other(loops, caplog, options, habit):
    def program(items):
        run = Run(items)
        if habit in MASTERS:
            habit(run)
        with run.join(**options):
            run.train(100) if habit in MASTERS else habit(run)
        return run.accuracy()

    assert min(loops.together(a=partial(program, ITEMS[:12]), b=partial(program, ITEMS[12:]))) > 0.9
    assert "not shared" not in caplog.text


def resizes(run):
    run.model[0].weight.data = run.model[0].weight.data.repeat(2, 1)


def fixes_a_bias(run):
    bias = run.model[1]._parameters.pop("bias")
    run.model[1].bias = bias.detach()


@pytest.mark.parametrize("options", [{}, ROUNDS | {"members": 1}])
@pytest.mark.parametrize(
    ("habit", "text"),
    [
        (resizes, r"'0.weight' has shape \(48, 8\), but was joined with \(24, 8\)"),
        (lambda run: setattr(run.model[1], "bias", None), "'1.bias' is no longer a parameter"),
        (habits.splits_a_weight, "is new since the node started"),
    ],
)
@virtually
def test_a_refusal_leaves_the_training_in_the_model_and_on_the_disk(loops, options, habit, text):
    run = alone(loops, **options)
    run.train(40)
    run.swarm.sync()
    habit(run)
    with pytest.raises(TaskError, match=text):
        [run.swarm.step() for _ in polling(lambda: False)]
    assert not run.swarm.is_running
    assert run.accuracy() > 0.9
    assert loops.host("a").disk.checkpoint().saved.age >= 40


class Anchored(torch.optim.SGD):
    def step(self):
        for one in self.param_groups[0]["params"]:
            one.data.copy_(self.state[one].setdefault("own", one.data.clone()).sub_(one.grad / 9))


def trains_more(run):
    run.optimizer.add_param_group({"params": [nn.Parameter(torch.ones(7))]})


def trains_a_copy(run):
    run.model, run.optimizer = copy.deepcopy((run.model, run.optimizer))


@pytest.mark.ci_cases("trains_more-outside the joined model, such as one of shape (7,)")
@pytest.mark.parametrize(
    ("habit", "text"),
    [
        (trains_more, "outside the joined model, such as one of shape (7,)"),
        (trains_a_copy, "have not moved in 128 steps"),
        (lambda run: setattr(run, "optimizer", Anchored(run.model.parameters())), "its own copy"),
        (lambda run: setattr(run.model, "gain", nn.Parameter(torch.ones(1))), "gain is new"),
    ],
)
@virtually
def test_what_is_not_shared_gets_one_warning(loops, caplog, habit, text):
    run = Run()
    alone(loops, run)
    run.train(10)
    habit(run)
    run.train(140)
    assert [text in message for message in caplog.messages] == [True]


@virtually
def test_parameters_that_are_tied_after_join_are_refused(loops):
    run = Run()
    run.model[3].spare = nn.Parameter(torch.zeros(6))
    alone(loops, run)
    run.model[3].spare = run.model[3].bias
    with pytest.raises(TaskError, match="tied after join"):
        run.train(1)


@virtually
def test_parameters_that_were_replaced_are_not_taken_for_outside_ones(loops, caplog):
    run = alone(loops)
    run.model.load_state_dict(run.first, assign=True)
    habits.takes_sgd(run)
    run.train(5)
    assert not caplog.messages


@virtually
def test_no_optimizer_of_torch_gets_a_warning_or_is_kept_alive(loops, caplog):
    run, made = alone(loops), []
    habits.uses_a_closure(run)
    names = "Adadelta Adafactor Adagrad Adamax AdamW ASGD NAdam RAdam RMSprop Rprop SGD LBFGS"
    for name in names.split():
        run.optimizer = getattr(torch.optim, name)(run.model.parameters())
        made.append(weakref.ref(run.optimizer))
        run.train(2)
    run.swarm.close()
    gc.collect()
    assert not caplog.messages
    assert not any(one() for one in made[:-1])
    assert not run.optimizer._optimizer_step_pre_hooks


def is_schedule_free(run):
    run.optimizer.param_groups[0]["train_mode"] = True


def computes_a_weight(run):
    with pytest.warns((FutureWarning, UserWarning), match="deprecated"):
        nn.utils.weight_norm(run.model[1])
    run.optimizer = torch.optim.Adam(run.model.parameters(), RATE)


def drops_a_layer(run):
    run.model[1] = nn.ZeroPad1d((0, 4))


def with_habit(habit, run):
    run.train(20)
    habit(run)
    run.train(80)
    if run.swarm:
        run.swarm.close()
    return run


@pytest.mark.extended
@pytest.mark.parametrize("options", [{}, ROUNDS | {"members": 1}])
@pytest.mark.parametrize("habit", [is_schedule_free, computes_a_weight])
@virtually
def test_a_lone_loop_may_do_what_only_mixing_would_spoil(loops, options, habit):
    run, plain = with_habit(habit, alone(loops, **options)), with_habit(habit, Run())
    assert run.accuracy() == plain.accuracy()
    assert run.size() == pytest.approx(plain.size(), rel=0.01)


@pytest.mark.parametrize(
    ("habit", "text"),
    [(is_schedule_free, "second copy"), (computes_a_weight, "no longer a parameter")],
)
@virtually
def test_it_is_refused_when_the_first_peer_comes_and_keeps_its_training(loops, habit, text):
    run = alone(loops)
    habit(run)
    run.train(80)
    loops.use("b")
    Run().join()
    with pytest.raises(TaskError, match=text):
        run.train(20)
    assert run.accuracy() > 0.9


def test_rounds_refuse_a_schedule_free_optimizer_before_they_train(tmp_path):
    is_schedule_free(run := Run())
    with pytest.raises(TaskError, match="second copy of the weights"):
        run.join(state_dir=tmp_path, bind="127.0.0.1", mdns=False, **ROUNDS)


@pytest.mark.ci_cases("fixes_a_bias-rounds")
@pytest.mark.each_choice
@both_modes
@pytest.mark.parametrize("habit", [drops_a_layer, fixes_a_bias])
def test_members_may_give_up_a_parameter(loops, caplog, options, habit):
    def program():
        (run := Run()).join(**options)
        return with_habit(habit, run).accuracy()

    assert min(loops.together(a=program, b=program)) > 0.9
    assert not caplog.messages


# --- the rate is that of the steps --------------------------------------------------------------


@pytest.mark.parametrize("host", ["a", "new"])
@virtually
def test_a_resumed_schedule_has_its_peak_from_the_node_or_else_from_the_scheduler(loops, host):
    run = alone(loops)
    if host == "new":
        MultiStepLR(run.optimizer, [])
    for rate in (RATE, RATE / 50):
        run.optimizer.param_groups[0]["lr"] = rate
        run.train(10)
        run.swarm.sync()
    run.swarm.close()
    loops.use(host)
    run.join(0, resume=False, age=20)
    run.train(5)
    assert rates(run) == pytest.approx((RATE / 50, RATE))


@virtually
def test_another_kind_of_optimizer_has_a_peak_of_its_own(loops):
    run = alone(loops)
    run.train(10)
    run.optimizer = torch.optim.RMSprop(run.model.parameters(), 1e-4)
    run.train(10)
    assert rates(run) == pytest.approx((1e-4, 1e-4))


@virtually
def test_a_few_values_at_a_constant_rate_hide_no_decay(loops):
    run = Run()
    run.model.gain = nn.Parameter(torch.ones(1))
    gain, *others = run.model.parameters()
    run.optimizer = torch.optim.Adam([{"params": others, "lr": 0}, {"params": [gain]}], RATE)
    alone(loops, run).train(5)
    assert 0 < rates(run)[0] < RATE / 10


@virtually
def test_weights_that_move_by_hand_count_as_training(loops):
    run = alone(loops)
    run.train(10)
    run.optimizer.param_groups[0]["lr"] = 0
    run.train(10)
    run.step = lambda: run.model[1].bias.data.add_(0.01).sum()
    run.train(20)
    run.swarm.sync()
    run.train(5)
    assert rates(run) == pytest.approx((RATE, RATE))


# --- only steps are added -----------------------------------------------------------------------


@pytest.mark.parametrize("evaluates", [False, True])
def test_an_edit_is_averaged_while_the_steps_of_other_parameters_are_added(loops, evaluates):
    def edit(step, model, swarm):
        if step == 1:
            model.ballast.data[7] = 1
        if evaluates:
            swarm.sync()

    program = partial(loop, EAST, model=Slope, after_step=edit)
    first, _ = loops.together(a=program(20), b=program(8))
    assert first.model.ballast[7].item() == near(1)
    assert first.model.w[0].item() == near(28 * 0.05)


def loading(at, steps, kind=torch.optim.Adam):
    """Load other weights before a step; return how far the result's worst tensor is from them."""
    run = Run()
    run.model.append(nn.BatchNorm1d(6)).eval()
    run.optimizer = kind(run.model.parameters(), 1e-5)
    loaded = {
        name: torch.rand(one.shape, generator=run.draws)
        for name, one in run.model.state_dict().items()
        if one.is_floating_point()
    }
    with run.join(members=2, steps=steps):
        run.train(at)
        run.model.load_state_dict(loaded, strict=False)
        run.train(steps - at)
    result = run.model.state_dict()
    return max(float((result[name] - one).norm() / one.norm()) for name, one in loaded.items())


@pytest.mark.extended
@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.SGD])
@pytest.mark.parametrize(("at", "steps"), [(0, 40), (0, 23), (12, 40)])
def test_weights_that_are_loaded_after_join_reach_the_result(loops, caplog, kind, at, steps):
    gaps = loops.together(a=partial(loading, at, 40, kind), b=partial(loading, at, steps, kind))
    assert max(gaps) < 0.005
    assert ("load weights before join" in caplog.text) == (at == 0)


@pytest.mark.extended
def test_weights_that_are_loaded_too_late_for_that_get_a_warning(loops, caplog):
    loops.together(a=partial(loading, 8, 10), b=partial(loading, 8, 10))
    assert caplog.text.count("load weights before join") == 2


def test_a_bound_that_a_hook_of_the_optimizer_keeps_holds_in_the_result(loops):
    def clamping(values):
        weights, _ = values
        optimizer = torch.optim.Adam([weights], 0.05)
        optimizer.register_step_post_hook(lambda *_: weights.data.clamp_(max=0.2))
        return optimizer

    program = loop(EAST, 5, model=Slope, optimizer=clamping)
    assert loops.together(a=program, b=program)[0].model.w[0].item() == near(0.2)


class Clamping(torch.optim.Adam):
    def step(self):
        super().step()
        self.param_groups[0]["params"][0].data.clamp_(max=0.2)


class Renamed(torch.optim.Adam):
    pass


@pytest.mark.parametrize(("kind", "end"), [(Clamping, 0.2), (Renamed, 0.5)])
def test_a_subclass_of_adam_is_averaged_if_it_has_a_step_of_its_own(loops, kind, end):
    program = loop(EAST, 5, model=Slope, optimizer=partial(kind, lr=0.05), add_updates=None)
    found = loops.together(a=program, b=program)[0].model.w[0].item()
    assert found == pytest.approx(end, rel=0.041)  # an update is rounded


@pytest.mark.extended
def test_what_a_forward_pass_edits_inside_lightnings_step_is_averaged(loops, tmp_path):
    def fit(name):
        callback, net = callback_of("lightning", members=3), lightning_net()
        net.rows = nn.Embedding.from_pretrained(torch.ones(24, 6), freeze=False, max_norm=1)
        net.forward = lambda: {"loss": nn.functional.cross_entropy(net.rows(ITEMS), LABELS)}
        net.configure_optimizers = lambda: torch.optim.Adam(net.parameters(), 0.01)
        data = torch.utils.data.DataLoader([0] * 5)
        lightning_trainer(tmp_path / name, [callback]).fit(net, data)
        return net.rows.weight.norm(dim=1).max().item()

    assert max(loops.together(**{name: partial(fit, name) for name in "abc"})) < 1.1


@pytest.mark.ci_cases("True-0.9-None-1")
@pytest.mark.parametrize(
    ("takes_turns", "beta", "adds", "factor"),
    [(False, 0.9, None, 2), (True, 0.9, None, 1), (False, 0.5, None, 1), (True, 0.5, True, 2)],
)
def test_by_default_the_steps_of_a_game_are_averaged(loops, takes_turns, beta, adds, factor):
    def program():
        players = nn.ParameterList([torch.zeros(1), torch.zeros(1)])
        optimizers = [torch.optim.Adam([one], 0.1, (beta, 0.999)) for one in players]
        with join(players, optimizers, members=2, steps=10, add_updates=adds) as swarm:
            for _ in range(10):
                for optimizer in optimizers:
                    if takes_turns or optimizer is optimizers[0]:
                        players.zero_grad()
                        (-sum(players)).backward()
                    optimizer.step()
                swarm.step()
        return [one.item() for one in players]

    assert loops.together(a=program, b=program)[0] == pytest.approx([factor] * 2, rel=0.05)


@pytest.mark.ci_cases("low-beta")
@pytest.mark.parametrize(
    ("turns", "beta", "train", "momentum"),
    [
        (["ab"] * 24, 0.9, {}, 0.5),
        (["a"] * 8 + ["b"] * 16, 0.9, {}, 0.5),
        (list("aaaaab" * 4), 0.9, {}, 0),
        (["ab"] * 24, 0.5, {}, 0),
        (list("ab" * 12), 0.5, {"momentum": 0.7}, 0.7),
    ],
    ids=["together", "phases", "critic", "low-beta", "set"],
)
def test_by_default_a_game_gossips_without_momentum(loops, turns, beta, train, momentum):
    def program():
        players = nn.ParameterDict({"a": torch.zeros(1), "b": torch.zeros(1)})
        optimizers = {n: torch.optim.Adam([one], 1e-3, (beta, 0.999)) for n, one in players.items()}
        with join(players, list(optimizers.values()), train=train) as swarm:
            meet(swarm)
            for turn in turns:
                players.zero_grad()
                sum(players.values()).backward()
                for name in turn:
                    optimizers[name].step()
                swarm.step()
            assert ("momentum" in swarm.status()["update_rule"]) == (momentum > 0)
        assert not players["a"]._post_accumulate_grad_hooks
        return swarm._session.state.rule.factors.beta

    assert loops.together(a=program, b=program) == [momentum] * 2


@virtually
def test_optimizers_that_step_within_the_backward_pass_play_no_game(loops):
    run = Run()
    own = {one: torch.optim.Adam([one], RATE) for one in run.model.parameters()}
    for parameter in own:
        parameter.register_post_accumulate_grad_hook(lambda one: own[one].step())
    run.optimizer, run.step = list(own.values()), run.backward
    alone(loops, run).train(10)
    run.swarm.sync()
    assert "momentum" in run.swarm.status()["update_rule"]


# --- all members mean the same run --------------------------------------------------------------


def status_after(run, options):
    with run.join(**options) as swarm:
        run.train(90)
        status = swarm.status()
        run.train(10)
    return status


def statuses(loops, options, **runs):
    for name in runs:
        loops.host(name, 0.05)
    return loops.together(**{n: partial(status_after, run, options) for n, run in runs.items()})


@pytest.mark.extended
def test_every_member_names_a_mistyped_rate_and_shows_all_side_by_side(loops, caplog):
    text = "b trains at a learning rate of 0.2 and a at 0.02"
    for status in statuses(loops, {}, a=Run(), b=Run(rate=10 * RATE)):
        assert text in status["warnings"][0]
        head, *rows = (line.split() for line in format_status(status).split("\n\n")[2].splitlines())
        assert head == ["training", "rate", "loss", "update"]
        assert {row[0]: row[2] for row in rows[:2]} == {"a": "0.02", "b": "0.2"}
        assert all(float(row[4]) > 0 for row in rows[:2])
    assert caplog.text.count(text) == 2


@pytest.mark.extended
@pytest.mark.each_choice(shift=1)
@both_modes
@pytest.mark.parametrize("level", [lambda step: step / 1000, lambda step: 0.9**step])
def test_a_schedule_that_is_out_of_step_is_no_mistake(loops, caplog, options, level):
    run = Run()
    run.after_steps.append(torch.optim.lr_scheduler.LambdaLR(run.optimizer, level).step)
    statuses(loops, options, a=Run(), b=run)
    assert "may spoil" not in caplog.text


@pytest.mark.parametrize(
    ("keys", "told"),
    [
        ({}, [True, True]),
        ({"train": {"share_schedule": False}}, [False, True]),
        ({"table": {"share_stats": False}}, [False, False]),
        ({"privacy": {"epsilon": 3}}, [False, False]),
    ],
)
@virtually
def test_the_rate_and_the_size_of_updates_can_be_withheld(loops, keys, told):
    run = alone(loops)
    run.train(5)
    run.swarm.sync()
    progress = replace(loops.host("a").node.progress, config=DeviceConfig(task="rows.csv", **keys))
    assert [one is not None for one in (progress.learning_rate, progress.update_norm)] == told


def test_both_sites_say_that_a_new_start_has_got_a_peers_model(loops, caplog):
    def start(after_s, steps):
        sleep(after_s)
        with (run := Run()).join(peers=0, resume=False):
            run.train(steps)

    loops.together(a=partial(start, 3, 200), b=partial(start, 0, 400))
    assert caplog.text.count("trained by b). If this is another run, such as the next fold") == 1
    assert caplog.text.count("a has joined with resume=False, but has got the model") == 1
