"""A pretrained language model adapts to what people write; only its LoRA adapters travel.

    p2pfl node examples/keyboard_lora.py --swarm lora --state-dir state
    p2pfl export state adapter --pretrained --task examples/keyboard_lora.py

BASE names the model, on Hugging Face or as a folder. Python's help texts stand in for your own.
"""

import os
from pydoc_data.topics import topics

from peft import LoraConfig, get_peft_model
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForLanguageModeling

BASE = os.environ.get("BASE", "distilbert/distilgpt2")
TEXTS = sorted({" ".join(part.split()) for text in topics.values() for part in text.split("\n\n")})

tokenizer = AutoTokenizer.from_pretrained(BASE)
tokenizer.pad_token = tokenizer.eos_token
optimizer = "adamw"


def loader(texts, shuffle):
    samples = [tokenizer(text, truncation=True, max_length=48) for text in texts if len(text) > 80]
    pad = DataCollatorForLanguageModeling(tokenizer, mlm=False)
    return DataLoader(samples, batch_size=4, shuffle=shuffle, collate_fn=pad)


def train_data():
    return loader([text for at, text in enumerate(TEXTS) if at % 100], shuffle=True)


def test_data():
    return loader(TEXTS[::100], shuffle=False)


def model():
    adapters = LoraConfig(r=4, task_type="CAUSAL_LM", fan_in_fan_out=True)  # as GPT-2 has it
    return get_peft_model(AutoModelForCausalLM.from_pretrained(BASE), adapters).train()
