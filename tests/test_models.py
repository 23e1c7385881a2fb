"""The examples and the callbacks, with the real packages: trained, exported, restarted."""

import asyncio
import json
import runpy
import sys
import warnings
from pathlib import Path

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import load_file
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from p2pfl.cli import cli
from p2pfl.errors import CodeError
from p2pfl.learning.task import build_learner, find_task
from p2pfl.testing import Swarm
from tests.loop.test_swarm import LOCAL, X, Y, until

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[1] / "examples"


@pytest.fixture(autouse=True)
def _own_path(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))


def example(name):
    return find_task(str(EXAMPLES / f"{name}.py"), allow_code=True)


def run(task, folder, cycles, **options):
    """Run a real node; return its last evaluation, after checking that a restart has the same."""
    options |= {"task": task, "state_dir": folder, "bind": "127.0.0.1", "mdns": False, "seed": 0}
    options["train"] = {"cycle_min_s": 0, "cycle_target_s": 1000, "evaluate_every_s": 1000}

    async def twice():
        async with p2pfl.start_node(cycles=cycles, **options) as first:
            await first.stopped()
        async with p2pfl.start_node(**options) as second:
            again = second.node.trainer.learner.evaluate(second.node.state.x)
        assert again.loss == pytest.approx(first.node.progress.evaluation.loss, rel=1e-5)
        return again

    return asyncio.run(twice())


def export(*arguments):
    ran = CliRunner().invoke(
        cli, ["export", "--json", *map(str, arguments)], catch_exceptions=False
    )
    return json.loads(ran.stdout)


def exported(task, folder):
    export(folder, folder / "out.safetensors")
    module = task.model()
    module.load_state_dict(load_file(folder / "out.safetensors"))
    return module.eval().requires_grad_(False)


def tiny_gpt():
    from transformers import GPT2Config, GPT2LMHeadModel

    size = {"vocab_size": 384, "n_positions": 48, "n_embd": 16, "n_layer": 1, "n_head": 2}
    return GPT2LMHeadModel(GPT2Config(**size, bos_token_id=1, eos_token_id=1))


@pytest.mark.extended
def test_a_resnet_is_exported_as_good_as_it_was_shown(tmp_path):
    task = example("resnet")
    shown, test = run(task.path, tmp_path, 6), task.test_data()
    found = exported(task, tmp_path)(test.images).logits.argmax(1).numpy()
    assert (found == test.targets).mean() == pytest.approx(shown.accuracy, abs=0.002)
    assert shown.accuracy > 0.3


@pytest.mark.extended
def test_a_language_model_is_measured_on_the_next_character(tmp_path):
    task = example("keyboard_gpt")
    shown, ids = run(task.path, tmp_path, 3), torch.tensor(task.test_data()["labels"])
    found = exported(task, tmp_path)(ids, labels=ids)
    right = found.logits[:, :-1].argmax(-1) == ids[:, 1:]
    assert right.float().mean() == pytest.approx(shown.accuracy, abs=0.002)
    assert found.loss.exp() == pytest.approx(shown.metrics["perplexity"], rel=1e-3)
    assert shown.metrics["perplexity"] < 40


def test_lora_shares_only_adapters_and_peft_loads_them(tmp_path, monkeypatch):
    from peft import AutoPeftModelForCausalLM
    from transformers import ByT5Tokenizer

    torch.manual_seed(0)  # or the base would depend on the tests that ran before
    for part in (tiny_gpt(), ByT5Tokenizer()):
        part.save_pretrained(tmp_path / "base")
    monkeypatch.setenv("BASE", str(tmp_path / "base"))
    task, state = example("keyboard_lora"), tmp_path / "state"
    shown = run(task.path, state, 2, learning_rate=0.1)
    facts = export(state, tmp_path / "adapter", "--pretrained", "--task", task.path)
    assert facts["parameters"] == 4 * (16 + 48)
    batch = next(
        iter(DataLoader((test := task.test_data()).dataset, 99, collate_fn=test.collate_fn))
    )
    adapted = AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter")
    for module in (adapted, exported(task, state)):
        assert module(**batch).loss.item() == pytest.approx(shown.loss, rel=1e-5)
    assert task.model().eval()(**batch).loss.item() > shown.loss + 0.01
    assert (tmp_path / "adapter/tokenizer_config.json").exists()
    assert not (tmp_path / "adapter/model.safetensors").exists()


CLASSIFIER = """
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForSequenceClassification as Classifier, AutoTokenizer

classes, optimizer, learning_rate = ["vowel", "digit", "sign"], "adamw", 0.05

def train_data():
    texts = AutoTokenizer.from_pretrained(BASE)(["a", "1", "+"], return_tensors="pt")
    return {**texts, "labels": torch.arange(3)}

test_data = train_data

def model():
    base = Classifier.from_pretrained(BASE, num_labels=3, dtype=torch.bfloat16)
    return get_peft_model(base, LoraConfig(task_type="SEQ_CLS"))
"""


def test_a_pipeline_loads_an_adapter_with_a_new_head_on_a_bfloat16_base(tmp_path):
    from transformers import BertConfig, BertModel, BertTokenizer, pipeline

    torch.manual_seed(0)
    words = {word: at for at, word in enumerate(["[PAD]", "[UNK]", "[CLS]", "[SEP]", *"a1+"])}
    size = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = BertConfig(vocab_size=8, intermediate_size=16, initializer_range=0.3, **size)
    for part in (BertModel(config), BertTokenizer(words)):
        part.save_pretrained(tmp_path / "base")
    task, state = tmp_path / "classifier.py", tmp_path / "state"
    task.write_text(f"BASE = {str(tmp_path / 'base')!r}{CLASSIFIER}")
    run(task, state, 3)
    export(state, tmp_path / "out", "--pretrained", "--task", task)
    found = pipeline("text-classification", str(tmp_path / "out"))(["+", "a", "1"])
    assert [one["label"] for one in found] == ["sign", "vowel", "digit"]


@pytest.mark.extended
def test_a_private_norm_is_exported_and_mine_runs_the_task_only_if_allowed(tmp_path):
    task = example("tumours")
    shown, (x, y) = run(task.path, tmp_path, 6), task.test_data()
    found = exported(task, tmp_path)(torch.tensor(x).float()).argmax(1).numpy()
    assert (found == y).mean() == shown.accuracy > 0.9
    with pytest.raises(CodeError):
        export(tmp_path, tmp_path / "mine.npz", "--mine")
    export(tmp_path, tmp_path / "mine.npz", "--mine", "--allow-code")


def test_mine_is_fitted_to_the_nodes_shard(tmp_path):
    run("digits-numpy", tmp_path, 1, shard="1/5", partition="classes:2")
    accuracy = export(tmp_path, tmp_path / "mine.npz", "--mine")["accuracy"]
    assert accuracy["common"] < 0.9 < accuracy["mine"]
    everybody = build_learner(find_task("digits-numpy"), swarm="s", seed=0)
    with np.load(tmp_path / "mine.npz") as arrays:
        assert 0.18 < everybody.evaluate(everybody.layout.flatten(arrays)).accuracy < 0.25


@pytest.mark.ci_cases("tumours--0.93", "wear_sklearn-r2-0.8")
@pytest.mark.parametrize(
    ("name", "figure", "least"),
    [("tumours", "", 0.93), ("fraud_table", "recall", 0.6), ("wear_sklearn", "r2", 0.8)],
)
def test_an_example_is_learnt_by_a_simulated_swarm_with_a_crash(name, figure, least):
    nodes = Swarm(
        str(EXAMPLES / f"{name}.py"), 3, partition="iid", node={"checkpoint_every_s": 0.3}
    )
    for action in (lambda: None, lambda: nodes.kill("n2"), nodes.heal):
        action()
        nodes.run(0.5)
    assert (nodes.metrics[figure] if figure else nodes.accuracy) > least


def test_the_classes_of_a_label_encoder_are_compared(tmp_path):
    (path := tmp_path / "task.py").write_text(
        "from sklearn.preprocessing import LabelEncoder\n"
        "from sklearn.linear_model import Perceptron as model\n"
        "encoder = LabelEncoder()\n"
        "train_data = test_data = lambda: ([[0], [1]], encoder.fit_transform(['dog', 'cat']))\n"
    )
    made = build_learner(find_task(str(path), allow_code=True), swarm="s", seed=0)
    assert made.layout.facts == {"classes": "cat, dog"}


@pytest.mark.extended
def test_the_example_loop_learns(tmp_path, capsys):
    runpy.run_path(str(EXAMPLES / "own_loop.py"))["train"]("01", 50, state_dir=tmp_path, **LOCAL)
    assert float(capsys.readouterr().out.split()[-1]) == pytest.approx(0.2, abs=0.01)


# --- callbacks ----------------------------------------------------------------------------------


def check_callback(tmp_path, make, callback_type, fit):
    """A trainer's model and that of a peer, which never trains, end up the same and changed."""
    ours, theirs = make(), make()
    before = next(ours.parameters()).detach().clone()

    class Patient(callback_type):
        def wait(self):
            list(until(lambda: self.swarm.status()["members"]))

    with p2pfl.join("s", theirs, state_dir=tmp_path / "peer", **LOCAL) as peer:
        callback = Patient("s", state_dir=tmp_path / "node", peers=[peer.address], **LOCAL)
        ours.register_forward_pre_hook(lambda *_: callback.swarm and callback.wait())
        fit(ours, callback)
    assert not torch.equal(next(ours.parameters()), before)
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict(), atol=2e-3, rtol=0)
    assert (callback.swarm.is_running, callback.swarm.status()["own_steps"]) == (False, 4)
    assert "loss" in callback.swarm.status()["test"]


def test_hugging_faces_trainer_joins(tmp_path):
    from transformers import Trainer, TrainingArguments

    from p2pfl.integrations.transformers import SwarmCallback

    def fit(model, callback):
        data = [{"input_ids": [1, 2, 3], "labels": [1, 2, 3]}] * 32
        options = {"gradient_accumulation_steps": 2, "eval_strategy": "epoch", "use_cpu": True}
        arguments = TrainingArguments(tmp_path / "out", num_train_epochs=2, report_to=[], **options)
        Trainer(
            model, arguments, train_dataset=data, eval_dataset=data, callbacks=[callback]
        ).train()

    check_callback(tmp_path, tiny_gpt, SwarmCallback, fit)


@pytest.mark.extended
def test_lightnings_trainer_joins(tmp_path):
    warnings.filterwarnings("ignore", module="lightning")  # advice on workers, and its deprecations
    import lightning

    from p2pfl.integrations.lightning import SwarmCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Linear(64, 10)

        def forward(self, x):
            return self.net(x)

        def training_step(self, batch):
            return torch.nn.functional.cross_entropy(self(batch[0]), batch[1])

        def validation_step(self, batch):
            self.log("val_loss", self.training_step(batch))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    def fit(model, callback):
        data = DataLoader(TensorDataset(X[:32], Y[:32]), 8)
        options = {"accumulate_grad_batches": 2, "logger": False, "default_root_dir": tmp_path}
        lightning.Trainer(max_epochs=2, callbacks=[callback], **options).fit(model, data, data)

    check_callback(tmp_path, Module, SwarmCallback, fit)
