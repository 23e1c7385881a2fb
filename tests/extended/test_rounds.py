"""Rounds with pretrained models from the Hugging Face Hub, and a longer seeded search."""

import json
import runpy
from pathlib import Path

import pytest
import torch

from tests.cli.commands import output
from tests.integration.test_rounds import train_two, with_lora
from tests.loop import rounds_fuzz
from tests.loop.test_swarm import LOCAL

transformers = pytest.importorskip("transformers", reason="transformers is not installed")

EXAMPLE = Path(__file__).parents[2] / "examples" / "fine_tune.py"
GPT2 = "distilbert/distilgpt2"


@pytest.mark.parametrize("seed", range(3, 16))
def test_loss_kills_and_returns_end_in_one_model(seed):
    rounds_fuzz.play(seed)


@pytest.mark.filterwarnings("ignore::UserWarning:peft")
def test_lora_on_distilgpt2_learns_both_sentences_and_is_exported_as_an_adapter(tmp_path):
    peft = pytest.importorskip("peft", reason="peft is not installed")
    texts = [
        "Kettles hum in the north of the kitchen",
        "Sockets close when the event loop ends now",
    ]
    tokenizer = transformers.AutoTokenizer.from_pretrained(GPT2)
    rows = torch.tensor([tokenizer(text).input_ids[:8] for text in texts])

    def base():
        return transformers.AutoModelForCausalLM.from_pretrained(GPT2)

    model, _ = train_two(tmp_path, lambda: with_lora(base()), rows, rate=0.003)
    output("export", tmp_path / "a", tmp_path / "out", "--pretrained")
    assert not (tmp_path / "out" / "model.safetensors").exists()
    loaded = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "out").eval()
    torch.testing.assert_close(loaded(rows).logits, model(rows).logits)
    before = base()
    for row in rows[:, None]:
        assert loaded(row, labels=row).loss < before(row, labels=row).loss - 0.5


@pytest.mark.filterwarnings("ignore:.*pin_memory")
def test_the_example_ends_in_a_report_and_a_folder_for_a_pipeline(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    train = runpy.run_path(str(EXAMPLE))["train"]
    train("email", members=1, steps=5, state_dir=tmp_path / "node", **LOCAL)
    report = json.loads(output("report", tmp_path / "node", "--json"))
    assert report["sites"][0]["scores"]["accuracy"] > 0
    assert "email" in output("models", tmp_path / "node")
    output("report", tmp_path / "node", "--out", tmp_path / "report.html")
    output("export", tmp_path / "node", tmp_path / "out", "--pretrained")
    classify = transformers.pipeline("text-classification", str(tmp_path / "out"))
    assert classify("Return the MIME header of the message.")[0]["label"] == "email"
