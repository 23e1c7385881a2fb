"""Seals a model of made-up sites by hand, and stores it as a node does."""

from dataclasses import replace

import numpy as np

from p2pfl.core.results.provenance import Provenance, Sealed
from p2pfl.core.results.seal import Candidate, Fact, Measure, Receipt, Seal, Site, model_digest
from p2pfl.lan.credentials.keys import NodeKey
from p2pfl.ports import Checkpoint
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.storage.checkpoint_file import Checkpoints
from p2pfl.storage.export import export
from tests.products.tables.made_up import learner

FACTS = {"version": "0.4.0", "fault_model": "crash", "statistics": "shared"}


def trained_together(sites, rounds=30):
    """The learners of these sites by name, and the weights that they average to."""
    spec = fit_spec([one.summary for one in sites.values()])
    learners = {name: learner(one, spec) for name, one in sites.items()}
    weights = next(iter(learners.values())).initial()
    for _ in range(rounds):
        deltas = [one.step(weights, 10, None).delta for one in learners.values()]
        weights = weights + np.mean(deltas, axis=0)
    return learners, weights


def statement(one, weights):
    """The fields of the receipt of a table's learner."""
    found = one.examiner.examine(weights, in_detail=True)
    evaluation = found.evaluation
    scores = {"accuracy": evaluation.accuracy, **evaluation.metrics}
    return {
        "rows": one.examiner.rows,
        "test_rows": evaluation.samples,
        "loss": evaluation.loss if evaluation.samples else None,
        "scores": {name: value for name, value in scores.items() if value is not None},
        "figures": found.figures,
    }


def seal_of(layout, weights, statements, *, is_signed=True, **candidate):
    """A seal with a receipt for each of these fields by name."""
    keys = {name: NodeKey.new() for name in statements}
    sites = [Site(keys[name].node, name, one.get("rows", 0)) for name, one in statements.items()]
    usual = {"swarm": "clinics", "run": 1, "era": 1, "number": 3, "age": 900, "at": 1.8e9}
    usual |= {"unsigned": (), "members": len(sites), "ending": "more training brought no gain"}
    proposed = Candidate(
        layout=layout.digest,
        model=model_digest(layout.digest, weights),
        sites=tuple(sorted(sites, key=lambda site: site.node)),
        **usual | candidate,
    )
    receipts = []
    for site in proposed.sites:
        stated = statements[site.name]
        receipt = Receipt(
            node=site.node,
            name=site.name,
            candidate=proposed.digest,
            model=proposed.model,
            rows=site.rows,
            test_rows=stated.get("test_rows", 0),
            loss=stated.get("loss"),
            scores=tuple(Measure(*one) for one in stated.get("scores", {}).items()),
            facts=tuple(Fact(*one) for one in (FACTS | stated.get("facts", {})).items()),
            figures=stated.get("figures", b""),
            proof=b"",
        )
        proof = keys[site.name].sign(receipt.signed_bytes()) if is_signed else b""
        receipts.append(replace(receipt, proof=proof))
    return Seal(proposed, tuple(receipts))


def stored(state_dir, layout, weights, seal, state=None):
    """Make a state directory whose checkpoint has this seal, or none."""
    state_dir.mkdir()
    provenance = Provenance(1.8e9, 900, sealed=seal and Sealed.of(seal))
    saved = Checkpoint(weights, None, None, 900, 900, 9, learner=state or {}, provenance=provenance)
    Checkpoints(state_dir, layout, swarm="clinics", node="a" * 32, incarnation=1).save(saved)
    return state_dir


def exported(folder, layout, weights, seal, name="model.safetensors", state=None):
    """Export such a checkpoint."""
    state_dir = stored(folder / f"state of {name}", layout, weights, seal, state)
    export(state_dir, folder / name, model="latest")
    return folder / name
