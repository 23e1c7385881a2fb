"""member.py DIGITS FOLDER: the example's loop, which saves its model in the folder.

While there is a file `hold`, it stands still in mid-run, so that a kill finds it there.
"""

import runpy
import sys
import threading
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch.optim.optimizer import register_optimizer_step_post_hook

from p2pfl.lan.credentials.keys import SwarmKey

KEY = SwarmKey(b"k" * 16).text
"""Windows and Linux have different homes, and so share no key unasked."""

digits, folder = sys.argv[1], Path(sys.argv[2])


def pace(optimizer, *_):
    """Steps of equal length, whatever Wine costs."""
    threading.Event().wait(0.05)
    while optimizer.param_groups[0]["lr"] < 0.017 and (folder / "hold").exists():
        print("holding", flush=True)
        threading.Event().wait(0.5)


torch.set_num_threads(1)
register_optimizer_step_post_hook(pace)
train = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "own_loop.py"))["train"]
model = train(digits, 15, 2, interface="lo", key=KEY, state_dir=folder / digits)
save_file(model.state_dict(), folder / f"{digits}.safetensors")
