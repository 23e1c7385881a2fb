"""`export --pretrained` after a loop gives the model that was trained, or refuses."""

import json

import pytest
import torch

import p2pfl
from p2pfl.errors import ConfigError
from p2pfl.learning.pytorch import blueprint, weights
from p2pfl.ports import BLUEPRINT, pack_json, unpack_json
from p2pfl.support.system import is_open_to_others
from tests.loop.test_swarm import LOCAL
from tests.test_models import export

transformers = pytest.importorskip("transformers", reason="transformers is not installed")
peft = pytest.importorskip("peft", reason="peft is not installed")

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning:peft")]

TOKENS = torch.arange(2, 8)[None]
WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "cat", "dog", "runs", "[MASK]"]


@pytest.fixture(autouse=True)
def published(tmp_path, monkeypatch):
    """A language model with its tokenizer in the folder `base`."""
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    size = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=len(WORDS), num_hidden_layers=2, **size)
    transformers.LlamaForCausalLM(config).save_pretrained("base")
    (tmp_path / "vocab.txt").write_text("\n".join(WORDS))  # transformers 4 takes only a file
    transformers.BertTokenizerFast("vocab.txt").save_pretrained("base")


@pytest.fixture
def large(monkeypatch):
    """Every frozen base is too large for the state directory."""
    monkeypatch.setattr(weights, "FROZEN_BYTES_MAX", 0)
    monkeypatch.setattr(blueprint, "FROZEN_BYTES_MAX", 0)


def load(name="base"):
    return transformers.AutoModelForCausalLM.from_pretrained(name)


def lora(**options):
    return peft.LoraConfig(task_type="CAUSAL_LM", r=2, **options)


def train(model, labels=TOKENS, state_dir="state", **options):
    optimizer = torch.optim.Adam([one for one in model.parameters() if one.requires_grad], 0.05)
    options |= {"members": 1, "steps": 3, "state_dir": state_dir, **LOCAL}
    with p2pfl.join("export", model, optimizer, **options) as swarm:
        for _ in range(3):
            optimizer.zero_grad()
            model(TOKENS, labels=labels).loss.backward()
            optimizer.step()
            swarm.step()
    return model.eval()


def plain():
    return peft.get_peft_model(load(), lora())


def merged():
    earlier = peft.get_peft_model(load(), lora(init_lora_weights=False))
    return peft.get_peft_model(earlier.merge_and_unload(), lora())


def added(base=None):
    model = base or load()
    model.add_adapter(lora())
    return model


def added_to_changed():
    model = load()
    model.model.norm.weight.data *= 2
    return added(model)


def with_trained_norm():
    model = plain()
    model.get_base_model().model.norm.requires_grad_(True)
    return model


def pissa():
    return peft.get_peft_model(load(), lora(init_lora_weights="pissa"))


def named():
    return peft.get_peft_model(load(), lora(), "notes")


def second_is_active():
    model = plain()
    model.add_adapter("notes", lora())
    model.set_adapter("notes")
    return model


def with_other_setting():
    return peft.get_peft_model(type(load()).from_pretrained("base", rms_norm_eps=0.1), lora())


@pytest.mark.ci_cases("second_is_active-False", "added_to_changed-True")
@pytest.mark.parametrize(
    ("make", "has_base"),
    [
        (plain, False),
        (added, False),
        (named, False),
        (second_is_active, False),
        (merged, True),
        (added_to_changed, True),
        (with_trained_norm, True),
        (pissa, True),
        (with_other_setting, True),
    ],
)
def test_an_adapter_comes_with_its_base_unless_that_is_the_published_one(tmp_path, make, has_base):
    model = train(make())
    export("state", "out", "--pretrained")
    assert (tmp_path / "out/model.safetensors").exists() == has_base
    written = [tmp_path / "out", *(tmp_path / "out").iterdir()]
    assert not any(is_open_to_others(path.stat().st_mode) for path in written)
    for loaded in (load("out"), peft.AutoPeftModelForCausalLM.from_pretrained("out")):
        torch.testing.assert_close(loaded.eval()(TOKENS).logits, model(TOKENS).logits)


@pytest.mark.extended
def test_an_overwritten_folder_keeps_no_base_of_the_export_before():
    train(merged(), state_dir="first")
    export("first", "out", "--pretrained")
    model = train(plain())
    export("state", "out", "--pretrained", "--overwrite")
    torch.testing.assert_close(load("out")(TOKENS).logits, model(TOKENS).logits)


@pytest.mark.usefixtures("large")
def test_a_large_base_is_loaded_again_also_from_another_folder(tmp_path, monkeypatch):
    model = train(plain())
    monkeypatch.chdir("state")
    export(tmp_path / "state", tmp_path / "out", "--pretrained")
    torch.testing.assert_close(load(tmp_path / "out")(TOKENS).logits, model(TOKENS).logits)


@pytest.mark.extended
@pytest.mark.usefixtures("large")
def test_an_adapter_of_a_loop_by_epochs_is_exported_and_the_loop_can_run_again():
    for _ in range(2):
        model = plain()
        optimizer = torch.optim.Adam([one for one in model.parameters() if one.requires_grad], 0.05)
        with p2pfl.join("export", model, optimizer, state_dir="state", **LOCAL) as swarm:
            for epoch in swarm.epochs(2, [TOKENS] * 2, wait_for=1):
                for tokens in epoch:
                    optimizer.zero_grad()
                    model(tokens, labels=tokens).loss.backward()
                    optimizer.step()
                    swarm.step()
        export("state", "out", "--pretrained", "--overwrite")
        torch.testing.assert_close(load("out")(TOKENS).logits, model.eval()(TOKENS).logits)


@pytest.mark.usefixtures("large")
def test_a_large_base_that_was_changed_is_refused(tmp_path):
    train(merged())
    with pytest.raises(ConfigError, match="frozen weights of this training are not those of"):
        export("state", "out", "--pretrained")
    assert not (tmp_path / "out").exists()


def test_a_model_with_a_layer_taken_out_is_refused():
    model = load()
    del model.model.layers[1]
    train(model)
    with pytest.raises(ConfigError, match=r"needs 'model\.layers\.1\."):
        export("state", "out", "--pretrained")


@pytest.mark.parametrize("make", [load, plain])
def test_the_tokenizer_and_the_settings_of_generation_are_those_of_the_training(make):
    tokenizer = transformers.AutoTokenizer.from_pretrained("base")
    tokenizer.add_tokens(["purrs"])
    tokenizer.chat_template = "{{ messages[0].content }}"
    model = make()
    model.generation_config.repetition_penalty = 1.5
    train(model, processor=tokenizer)
    export("state", "out", "--pretrained")
    exported = transformers.AutoTokenizer.from_pretrained("out")
    assert exported("cat purrs").input_ids == [2, 4, 8, 3]
    assert exported.chat_template == tokenizer.chat_template
    assert load("out").generation_config.repetition_penalty == 1.5


def test_a_trainer_by_epochs_leaves_its_last_model_and_its_tokenizer_for_the_export():
    from p2pfl.integrations.transformers import SwarmCallback

    tokenizer = transformers.AutoTokenizer.from_pretrained("base")
    tokenizer.add_tokens(["purrs"])
    rows = [{"input_ids": TOKENS[0], "labels": TOKENS[0]}] * 8
    arguments = transformers.TrainingArguments(
        "trainer", learning_rate=0.05, save_strategy="no", report_to="none", use_cpu=True
    )
    for model in load(), load():  # the second run must not export the first one's model
        callback = SwarmCallback("export", wait_for=1, state_dir="state", **LOCAL)
        transformers.Trainer(
            model, arguments, train_dataset=rows, processing_class=tokenizer, callbacks=[callback]
        ).train()
        export("state", "out", "--pretrained", "--overwrite")
        torch.testing.assert_close(load("out")(TOKENS).logits, model.eval()(TOKENS).logits)
        assert transformers.AutoTokenizer.from_pretrained("out")("purrs").input_ids == [2, 8, 3]


@pytest.mark.parametrize("is_resized", [False, True])
def test_the_tokenizer_of_the_base_is_named_as_a_guess_and_only_taken_if_it_fits(
    tmp_path, caplog, is_resized
):
    model = load()
    model.resize_token_embeddings(len(WORDS) + is_resized, mean_resizing=False)
    train(model)
    export("state", "out", "--pretrained")
    assert (tmp_path / "out/tokenizer_config.json").exists() != is_resized
    assert ("has no tokenizer" if is_resized else "if yours differs, save yours") in caplog.text


def test_a_setting_that_the_first_step_fills_in_is_exported(tmp_path):
    model = transformers.AutoModelForSequenceClassification.from_pretrained("base", num_labels=3)
    train(model, torch.tensor([[1.0, 1.0, 0.0]]))
    export("state", "out", "--pretrained")
    config = json.loads((tmp_path / "out/config.json").read_text())
    assert config["problem_type"] == "multi_label_classification"


def test_a_blueprint_of_release_0_4_is_built_with_a_warning_about_its_base(caplog):
    model = plain().eval()
    fields = unpack_json(blueprint.Blueprint(model, [], None).entries()[BLUEPRINT])
    known = ("version", "prefix", "class", "name", "dtype", "config", "adapters")
    state = {BLUEPRINT: pack_json({name: fields[name] for name in known})}
    arrays = {n: one.detach().numpy() + 1 for n, one in model.named_parameters() if "lora" in n}
    model.load_state_dict({n: torch.tensor(one) for n, one in arrays.items()}, strict=False)
    rebuilt = blueprint.rebuild(state, arrays).eval()
    torch.testing.assert_close(rebuilt(TOKENS).logits, model(TOKENS).logits)
    assert "has not noted the frozen weights" in caplog.text
