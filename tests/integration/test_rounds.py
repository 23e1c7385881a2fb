"""Rounds on real sockets with a key, its report and export, and Ctrl-C in a wait."""

import json
import signal
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import p2pfl
from tests.cli.commands import output
from tests.loop.rounds import Point
from tests.loop.test_swarm import LOCAL

TOKENS = torch.arange(24).view(2, 12)


def tiny_gpt():
    transformers = pytest.importorskip("transformers", reason="transformers is not installed")
    size = {"vocab_size": 32, "n_positions": 12, "n_embd": 16, "n_layer": 1, "n_head": 2}
    config = transformers.GPT2Config(**size, bos_token_id=1, eos_token_id=1)
    return transformers.GPT2LMHeadModel(config)


def with_lora(base):
    peft = pytest.importorskip("peft", reason="peft is not installed")
    return peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))


def train_two(folder, make, rows=TOKENS, rate=0.01):
    """Train two language models in rounds, each on a row; return them."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    output("key", "new", "--out", folder / "key")
    options = {"members": 2, "steps": 10, "key_file": folder / "key", "wait_minutes": 2, **LOCAL}

    def train(name, model, tokens, place):
        optimizer = torch.optim.AdamW(model.parameters(), rate)
        place |= {"name": name, "state_dir": folder / name}
        with p2pfl.join("rounds", model, optimizer, **options, **place) as swarm:
            for _ in range(10):
                optimizer.zero_grad()
                model(tokens, labels=tokens).loss.backward()
                optimizer.step()
                swarm.step()
            swarm.report(loss=model.eval()(tokens, labels=tokens).loss.item(), test_rows=1)
        return model

    models = [(torch.manual_seed(0), make())[1] for _ in rows]
    places = {"port": port}, {"peers": [f"127.0.0.1:{port}"]}
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(train, "ab", models, rows[:, None], places))


@pytest.mark.filterwarnings("ignore:Could not find a config file")
@pytest.mark.parametrize("has_adapter", [False, True])
def test_the_result_is_signed_by_all_and_exported_without_a_task_file(tmp_path, has_adapter):
    first, second = train_two(
        tmp_path, lambda: with_lora(tiny_gpt()) if has_adapter else tiny_gpt()
    )
    torch.testing.assert_close(first.state_dict(), second.state_dict(), atol=0, rtol=0)
    reports = [json.loads(output("report", tmp_path / name, "--json")) for name in "ab"]
    assert reports[0]["model_id"] == reports[1]["model_id"]
    assert reports[0]["verification"]["status"] == "verified"
    assert sorted(site["name"] for site in reports[0]["sites"]) == ["a", "b"]

    out = tmp_path / "out"
    output("export", tmp_path / "b", out, "--pretrained")
    assert json.loads((out / "p2pfl.json").read_text())["model_id"] == reports[0]["model_id"]
    loaded = type(tiny_gpt()).from_pretrained(out).eval()
    torch.testing.assert_close(loaded(TOKENS).logits, first(TOKENS).logits)


@pytest.mark.skipif(sys.platform == "win32", reason="needs a signal for one thread")
def test_ctrl_c_ends_a_wait_and_the_node_with_it(tmp_path, caplog):
    def interrupt(record):
        if "waiting for 1 more member" in record.getMessage():
            main = threading.main_thread().ident
            threading.Timer(0.2, signal.pthread_kill, (main, signal.SIGINT)).start()
            caplog.handler.removeFilter(interrupt)
        return True

    caplog.handler.addFilter(interrupt)
    model = Point()
    optimizer = torch.optim.SGD(model.parameters())
    options = {"members": 2, "steps": 5, "wait_minutes": 1, "state_dir": tmp_path, **LOCAL}
    with pytest.raises(KeyboardInterrupt):
        p2pfl.join("rounds", model, optimizer, **options)
    assert "p2pfl-node" not in [thread.name for thread in threading.enumerate()]
    assert not optimizer._optimizer_step_pre_hooks
