"""Which model of a state directory is followed."""

from dataclasses import replace
from pathlib import Path

from p2pfl.prediction import following
from p2pfl.prediction.following import ServedChoice
from p2pfl.storage.kept_models import list_models

ENDED = Path(__file__).parents[1] / "compat" / "0.18" / "sealed-north"


def without_end(model):
    if (sealed := model.provenance.sealed) is None:
        return model
    provenance = replace(model.provenance, sealed=replace(sealed, is_final=False))
    return replace(model, provenance=provenance)


def test_the_result_of_a_run_that_has_ended_is_served(monkeypatch):
    monkeypatch.setattr(following, "is_in_use", lambda _: True)
    assert ServedChoice(ENDED, None)() is None


def test_a_seal_without_an_end_is_passed_over_once_the_node_has_run(monkeypatch):
    listing = list_models(ENDED)
    listing = replace(listing, models=[*map(without_end, listing.models)])
    monkeypatch.setattr(following, "list_models", lambda _: listing)
    choose, unsealed = ServedChoice(ENDED, None), listing.choose(sealed=False).name
    assert choose() is None
    with monkeypatch.context() as patch:
        patch.setattr(following, "is_in_use", lambda _: True)
        assert choose() == unsealed != listing.default
        assert ServedChoice(ENDED, "best")() == "best"
    assert choose() == unsealed, "a restart brings back no older model"
