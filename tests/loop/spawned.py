"""A Lightning program whose classes can be pickled, as those of a user's own module can."""

import pickle  # noqa: TID251 (it reads only its own bytes)
import warnings
from multiprocessing.context import set_spawning_popen

import lightning
import torch

from p2pfl.integrations.lightning import SwarmCallback

PICKLED = []


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.w = torch.nn.Parameter(torch.ones(2))
        self.register_buffer("own", torch.ones(1))

    def training_step(self, batch):
        return self.w.square().sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

    def on_train_epoch_end(self):
        """Pickle the trainer as the start of a worker does, without the cost of a process."""
        set_spawning_popen(object())
        try:
            PICKLED.append(pickle.dumps(self.trainer))
        finally:
            set_spawning_popen(None)


def fit_and_pickle(folder, options):
    """Train for two epochs, and return a copy of the trainer from each."""
    warnings.filterwarnings("ignore", module="lightning")  # advice on workers, and its deprecations
    PICKLED.clear()
    callback = SwarmCallback("loop", shared=lambda name: name != "own", **options)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(
        callbacks=[callback], max_epochs=2, default_root_dir=folder, **quiet
    )
    trainer.fit(Model(), torch.utils.data.DataLoader([0] * 4, 2))
    with warnings.catch_warnings(action="ignore", category=FutureWarning):  # of torch's pytrees
        return list(map(pickle.loads, PICKLED))
