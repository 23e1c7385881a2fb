"""Estimates a scenario from the journals of a real swarm: uptime, step times, latency, loss.

    read_journals()     reads each node's journal
    estimate()          combines them into a `Recording`
    write_scenario()    writes it as TOML, with the evidence for each table

    Started .. Stopped                      a node was up
    silence before Started, or to the end   it crashed
    silence between two events              it was frozen; slept, if its own clock stood still too
    Cycle.seconds / Cycle.steps             a local step: its median, and its spread as jitter
    Exchanged.seconds                       half of the 5% quantile of round trips is the latency
    Exchanged.outcome "timeout"             a loss, if the peer was up

Estimates are medians, quantiles and ratios, which are robust to outliers. Journals are untrusted
input. Nothing is written unless the scenario is valid.
"""

from p2pfl.scenario.record.estimation import Recording, estimate
from p2pfl.scenario.record.journals import Absence, Journal, Timed, absences, read_journals
from p2pfl.scenario.record.numbers import moment
from p2pfl.scenario.record.writing import write_scenario

__all__ = [
    "Absence",
    "Journal",
    "Recording",
    "Timed",
    "absences",
    "estimate",
    "moment",
    "read_journals",
    "write_scenario",
]
