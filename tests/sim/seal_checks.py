"""What must hold in every seed of the search for faults of sealing."""

from p2pfl.core.events import Stopped
from p2pfl.core.results.seal import model_digest
from tests.sim.seal_sites import marks_in


def stored_seal(host):
    sealed = host.disk.listing().sealed
    return sealed and sealed.provenance.sealed.seal


class Checks:
    """Watches a world, as its recorder and from time to time.

    Attributes:
        marks: the mark of each site's id, and `studies` the study of each mark.
        exits: for each site that has stopped by itself since its last start, the id of the
            model if its exit status would be 0, and otherwise None.
        stranded: the sites that have said that a new spec keeps the final model from them.
    """

    def __init__(self, tell):
        self.world = None
        self.failures = []
        self.marks = {}
        self.studies = {}
        self.exits = {}
        self.stranded = set()
        self._tell = tell
        self._ends = {}
        self._seen = {}
        self._ranks = {}

    def fail(self, failure):
        if failure not in self.failures:
            self.failures.append(failure)
            self._tell(f"FAULT: {failure}")

    def record(self, place, event):
        host = self.world.hosts[place]
        if not isinstance(event, Stopped) or event.reason == "cancelled" or host.node is None:
            return
        self._tell(f"{host.name} exits: {event.reason}")
        self.look_at(host)
        self.exits[host] = None
        if "its spec is another now" in event.reason:
            self.stranded.add(host)
        if not host.node.sealer.departure.is_partial:
            self._check_good_exit(host, event.reason)

    def on_down(self, place):
        pass

    def on_resume(self, place):
        pass

    def look_at(self, host):
        node = host.node
        if node is None:
            return
        study = self.studies.get(self.marks.get(node.id))
        if study is not None and {self.studies[at] for at in marks_in(node.state.x)} - {study}:
            self.fail(f"{host.name} has weights from another run")
        stated = node.sealer.sealing.ledger.own.result
        if stated is not self._seen.get(host):
            self._seen[host] = stated
            self._check_result(host, stated, study)

    def check_default(self, host):
        """Whatever day it is, a site's commands take the model with which it has ended."""
        seal = stored_seal(host)
        model = host.disk.choose()
        if model_digest(model.about["layout"], model.saved.weights) != seal.candidate.model:
            self.fail(f"{host.name} would export another model")

    def _check_good_exit(self, host, reason):
        seal = stored_seal(host)
        if not (seal and seal.is_final and f"has ended with model {seal.model_id}" in reason):
            self.fail(f"{host.name} has exited with status 0 and no model")
            return
        self.exits[host] = seal.model_id
        self.check_default(host)
        if len(seal.receipts) < host.node.config.stop.members:
            self.fail(f"the seal of {host.name} is not signed by all")
        if set(host.node.config.stop.sites) - set(seal.signers.values()):
            self.fail(f"{host.name} has exited with status 0 and without a listed site")
        study = self.studies[self.marks[host.node.id]]
        if self._ends.setdefault((study, seal.candidate.run), seal.model_id) != seal.model_id:
            self.fail("the sites of a run have exited with status 0 and two models")

    def _check_result(self, host, stated, study):
        stored = stored_seal(host)
        if stated and (not stored or stored.candidate != stated.candidate):
            self.fail(f"{host.name} states a result that is not on its disk")
        if not stored or study is None:
            return
        before = self._ranks.get(host.node.id, ())
        if stored.rank < before and not stored.is_partial:
            self.fail(f"{host.name} has lost its result")
        self._ranks[host.node.id] = stored.rank
        if {self.studies[self.marks[node]] for node in stored.signers} != {study}:
            self.fail(f"{host.name} has a seal from another run")
        run = stored.candidate.run
        trained = marks_in(host.disk.choose("sealed").saved.weights, run)
        credited = {mark for node, mark in self.marks.items() if _is_among(node, stored.trainers)}
        if credited - trained:
            self.fail(f"{host.name} credits a site that has not trained the model in run {run}")
        if trained - credited:
            self.fail(f"{host.name} does not credit a site that has trained the model")


def _is_among(node, trainers):
    """A trainer that nobody has heard of goes by the beginning of its id."""
    return any(map(node.startswith, trainers))
