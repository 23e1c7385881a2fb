"""Lends a simulated disk to the commands that work on a real state directory."""

from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from p2pfl.core.results.provenance import LATEST
from p2pfl.sim.disk import File
from p2pfl.sim.isolation import outside
from p2pfl.storage.checkpoint_file import Checkpoints, read
from p2pfl.storage.kept_models import ModelDirectory, list_models


@contextmanager
def as_state_dir(disk, swarm, unix_s):
    """Yield a directory with the disk's models, and take back those that it then holds."""
    with (
        outside(),
        TemporaryDirectory() as folder,
        patch("time.time", lambda: unix_s),
        patch("os.fsync"),  # the files are read back at once
    ):
        path = Path(folder)
        layouts = {}

        def files(layout):
            layouts[layout.digest] = layout
            about = {"swarm": swarm, "node": disk.node, "incarnation": disk.incarnation}
            return ModelDirectory(path, Checkpoints(path, layout, **about))

        if (saved := disk.load()) is not None:
            files(disk.checkpoint().layout).save(saved)
        for model in disk.models.values():
            files(model.layout).write(model.saved, model.reason)
        yield path
        disk.models = {}
        for listed in list_models(path).models:
            saved, layout = read(Path(listed.path)).saved, layouts[listed.layout]
            if listed.reason == LATEST:
                disk.save(saved, layout)
            else:
                disk.keep(File(saved, layout, listed.reason))
