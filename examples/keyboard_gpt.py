"""A keyboard that predicts the next character: a small GPT-2 of `transformers`.

    p2pfl node examples/keyboard_gpt.py --swarm keyboard

It learns from the file that TYPED names, and reads it again every minute. Without one, Python's
help texts stand in for what was typed.
"""

import os
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
from transformers import GPT2Config, GPT2LMHeadModel

LENGTH, REMEMBERED = 64, 1_000_000  # characters

optimizer = "adamw"  # with warm-up and clipping
learning_rate = 3e-3
batch_size = 8
preprocessing = "ASCII, ? for other characters"
reload_every_s = 60


def lines():
    typed = os.environ.get("TYPED")
    text = Path(typed).read_text("utf-8") if typed else "".join(topics.values())
    codes = np.frombuffer(text.encode("ascii", "replace"), np.uint8).astype(np.int64)
    return codes[: len(codes) // LENGTH * LENGTH].reshape(-1, LENGTH)


def train_data():
    ids = np.delete(lines(), np.s_[::50], axis=0)[-REMEMBERED // LENGTH :]
    return {"input_ids": ids, "labels": ids}


def test_data():
    ids = lines()[::50]
    return {"input_ids": ids, "labels": ids}


def model():
    size = {"vocab_size": 128, "n_positions": LENGTH, "n_embd": 64, "n_layer": 2, "n_head": 4}
    dropout = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    return GPT2LMHeadModel(GPT2Config(**size, **dropout, bos_token_id=0, eos_token_id=0))
