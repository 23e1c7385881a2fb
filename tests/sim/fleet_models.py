"""A cheap learner whose weights show exactly which updates a model contains.

Each update of any device adds 1 to a weight of its own, which no other update touches. Averaging
never brings that back to zero, so only replacing a model can take an update out of it.
"""

import numpy as np

from p2pfl.core.parameters import Entry, Layout
from p2pfl.ports import Evaluation, Learner, Update

UPDATES_MAX = 2048
CYCLE_S, CYCLE_STEPS = 1.0, 100
DEVICES_MAX = 7
COMMON_CLASS = DEVICES_MAX
"""Every device has rows of this class, and of the one with its own number."""
LAYOUT = Layout((Entry("updates", (UPDATES_MAX,)),))


def updates_in(weights):
    """Return a mask of the updates that a model contains."""
    return weights != 0


class UpdateLog:
    """The device, the node id and the time of each update, by its place among the weights.

    Attributes:
        last_model: by node id, the latest model with any update that the node has had.
    """

    def __init__(self, clock):
        self.count = 0
        self.device = np.full(UPDATES_MAX, -1)
        self.node = np.full(UPDATES_MAX, "", object)
        self.at = np.full(UPDATES_MAX, np.inf)
        self.last_model = {}
        self._before_beginning = {}
        self.clock = clock

    def add(self, host, weights):
        place = self.count
        self.count += 1
        self.device[place], self.node[place] = host.place, host.disk.node
        self.at[place] = self.clock()
        if not weights.any() and host.disk.node in self.last_model:
            self._before_beginning[place] = self.history_of(self.last_model[host.disk.node])
        return place

    def history_of(self, model):
        """Add to a model's updates those of the trainings in whose place it was begun anew."""
        earlier = [before for first, before in self._before_beginning.items() if model[first]]
        return np.any([model, *earlier], axis=0)

    def are_related(self, model, other):
        """Whether two models belong to one training."""
        return (self.history_of(model) & self.history_of(other)).any()

    def text(self, updates):
        """Describe a mask of updates."""
        if not updates.any():
            return "no updates"
        devices = ", ".join(f"d{place}" for place in np.unique(self.device[updates]))
        times = self.at[updates]
        return f"{updates.sum()} updates of {devices} from {times.min():.0f} to {times.max():.0f} s"


class Tracer(Learner):
    """Its score grows with the updates in a model, and wavers, so that `best` may be an old one.

    Attributes:
        taught: the classes that its node has it keep.
    """

    layout = LAYOUT
    samples = 200

    def __init__(self, log, host, has_all_classes):
        self._log, self._host, self._has_all_classes = log, host, has_all_classes
        self.class_rows = np.zeros(DEVICES_MAX + 1, np.intp)
        self.class_rows[[host.place, COMMON_CLASS]] = 100
        self.taught = set()

    def initial(self):
        return np.zeros(UPDATES_MAX, np.float32)

    def step(self, weights, steps, momentum):
        delta = np.zeros(UPDATES_MAX, np.float32)
        delta[self._log.add(self._host, weights)] = 1.0
        # a private cycle is one step, and would look untrained for all of a story
        return Update(delta, CYCLE_STEPS if self.budget else steps, 1.0, 0.01)

    def evaluate(self, weights):
        count = np.count_nonzero(weights)
        accuracy = 0.9 * count / (count + 10) + 0.01 * np.sin(count) ** 2
        return Evaluation(1 - accuracy, accuracy, 100, has_all_classes=self._has_all_classes)

    def keep_classes(self, teacher):
        self.taught = set(np.flatnonzero(teacher.classes).tolist()) if teacher else set()
