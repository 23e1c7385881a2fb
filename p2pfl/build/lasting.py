"""What a device keeps open, or in memory, while its node is replaced for another model.

A replacement thus needs nothing of the disk, which may be full by then.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.core.parameters import Layout
from p2pfl.core.replication.documents import Document
from p2pfl.storage.checkpoint_file import CheckpointFile
from p2pfl.storage.identity import StateDir
from p2pfl.storage.protection import Protected

if TYPE_CHECKING:
    from p2pfl.access.keeping import Keys
    from p2pfl.core.links.data_plan import DataPlan
    from p2pfl.lan.credentials.certificates import Credentials
    from p2pfl.storage.tensorboard import Scalars


@dataclass(slots=True)
class Lasting:
    """Filled in by the first `assemble` of a process, and used again by the later ones.

    Attributes:
        stack: closes what is open, after the last node.
        documents: as the last node held them.
        unsaved: the last checkpoint, if the disk has refused it.
    """

    stack: ExitStack
    state: StateDir | None = None
    credentials: Credentials | None = None
    keys: Keys | None = None
    protected: Protected | None = None
    plan: DataPlan | None = None
    scalars: Scalars | None = None
    documents: Sequence[Document] = ()
    unsaved: CheckpointFile | None = None

    def next_start(self, path: Path, swarm: str, layout: Layout | None) -> StateDir:
        """The locked state directory, with a new incarnation; raises as `StateDir.open`."""
        if self.state is None:
            self.state = self.stack.enter_context(StateDir.open(path, swarm=swarm, layout=layout))
        else:
            self.state.next_incarnation()
        return self.state
