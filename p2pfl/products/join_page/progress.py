"""How a site's run stands, from the status of its node, in words for a person who runs no nodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from p2pfl.core.wire.messages import Status
from p2pfl.dashboard.view import progress_of
from p2pfl.dashboard.wording import run_text
from p2pfl.products.study import Study
from p2pfl.support.units import and_list

_REACHED_WITHIN_S = 10.0
_ADVICE_FOR_A_TERMINAL = "`p2pfl doctor"
_TITLES = {
    "waiting": "Waiting for the other sites",
    "training": "Training together",
    "ending": "Agreeing on the result",
    "ended": "Passing the result on",
}


def describe(study: Study, status: Mapping[str, Any], hosts: Sequence[str]) -> dict[str, Any]:
    """Return a title, a sentence, a row for each site, and warnings.

    Args:
        hosts: the addresses in the invitation.
    """
    sites = [_site(name, status) for name in study.sites]
    absent = [one["name"] for one in sites if not one["is_here"]]
    state = (progress_of(status) or {}).get("state", "")
    title, text = _TITLES.get(state, "Taking part"), run_text(status)
    if state == "waiting" and absent:  # the node counts a site later than the rows below show it
        text = _waiting_text(study, status, absent)
    elif outlook := (progress_of(status) or {}).get("outlook"):
        text += f"; {outlook}"
    if study.method == "sums":
        title, text = _TITLES["waiting"] if absent else "All sites are here", ""
    text = text and f"{text}.".replace("until Ctrl-C", "until you pause")
    if status["privacy"]:
        text += f" Privacy: {status['privacy']['text']}."
    warnings = [*status["warnings"], *status["throttled"]]
    is_alone = not any(one["status"] == Status.ALIVE for one in status["members"])
    if hosts and is_alone and status["uptime_s"] > _REACHED_WITHIN_S:
        warnings = [one for one in warnings if _ADVICE_FOR_A_TERMINAL not in one]
        warnings.append(
            f"Nobody of this study answers at {and_list(hosts)}. The host may not be running "
            "yet, or a firewall is in the way. This computer keeps trying."
        )
    return {"title": title, "text": text, "sites": sites, "warnings": warnings}


def _waiting_text(study: Study, status: Mapping[str, Any], absent: Sequence[str]) -> str:
    others = [one["name"] for one in status["members"] if one["status"] != Status.DEAD]
    text = f"Waiting for {and_list(absent)}"
    if doubled := [site for site in study.sites if [status["name"], *others].count(site) > 1]:
        text += f". Several computers have chosen the name {and_list(doubled)}"
    return text


def _site(name: str, status: Mapping[str, Any]) -> dict[str, Any]:
    if name == status["name"]:
        return {"name": name, "is_here": True, "state": "this computer"}
    known = [one for one in status["members"] if one["name"] == name and one["is_met"]]
    is_here = any(one["status"] != Status.DEAD for one in known)
    state = "here" if is_here else "away" if known else "not here yet"
    return {"name": name, "is_here": is_here, "state": state}
