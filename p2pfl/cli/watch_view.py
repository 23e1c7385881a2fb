"""Parse a node's `/v1/view` and format it for a terminal; no I/O.

The table's columns come from the schema that the node sends (`dashboard.view`), so new fields
appear automatically. The input is untrusted: a malformed view is rejected at once and text is
sanitised. Missing values are shown as a dash.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from rich.cells import cell_len, set_cell_size

from p2pfl.dashboard.view import (
    FORMAT,
    FORMER,
    HEARD_OF,
    LEFT,
    SWARM,
    TENTH_FROM,
    Field,
    format_value,
    number,
)
from p2pfl.dashboard.wording import result_line, run_line
from p2pfl.support.text import printable

POINTS_MAX = 800
"""Maximum points per curve; a longer one loses every second point of its older half."""

_LATEST, _MAX_FAILOVER = 5, 16
_MAX_TIME = 1e11


class View:
    """One node's view of the swarm at one time.

    Args:
        raw: the decoded JSON.
        before: the previous view, whose curves this one continues.

    Attributes:
        raw: as given.
        at: Unix seconds on the source node's clock.
        node, swarm: the source node's id and swarm.
        fields: all columns; the plain table shows the first `columns` of them.
        states: the state of each node, by id.
        addresses: failover candidates, most recently heard first and the source's own last.
        counts: `6 nodes: 4 training, 1 suspect, 1 dead, and 12 only heard of`.
        figures, traffic: of the whole swarm, and of the source node, each in a line.
        progress: how the run stands and its result, as far as the node tells.
        notices: the source node's warnings, throttling and replaced model, and members' alarms.
        events, exchanges: time and sentence of each, the newest first.
        accuracy: time and accuracy of each point, by the id of the node.
        overall: time, mean accuracy, that of the worst tenth, and consensus distance of each point.
        staleness: edges, and how many exchanges lie between them.

    Raises:
        ValueError: the view is malformed.
    """

    def __init__(self, raw: Mapping[str, Any], before: View | None = None) -> None:
        self.raw = raw
        try:
            if raw["format"] != FORMAT:
                raise ValueError(f"format {raw['format']}, expected {FORMAT}")
            self._read_nodes(raw["nodes"], raw["fields"])
            self._read_swarm(raw)
            self._read_curves(raw["curves"], before)
        except (ArithmeticError, AttributeError, LookupError, TypeError) as error:
            raise ValueError(f"malformed view: {error!r}") from None

    def _read_nodes(self, nodes: Sequence[Any], fields: Sequence[Any]) -> None:
        self.node, self.swarm = str(self.raw["node"]), printable(self.raw["swarm"])
        schema = [[printable(one[key]) for key in Field._fields[:4]] for one in fields]
        self.fields = [Field(*texts) for texts in schema]
        self.columns = 1 + [field.key for field in self.fields].index("remarks")
        name_counts = Counter(one["name"] for one in nodes)
        names = [one["name"] or one["node"][:8] for one in nodes]
        self._labels = {
            one["node"]: printable(f"{name} ({one['node'][:6]})" if name_counts[name] > 1 else name)
            for one, name in zip(nodes, names, strict=True)
        }
        self.states = {one["node"]: printable(one["state"]) for one in nodes}
        live = [one for one in nodes if one["state"] not in (LEFT, "dead", HEARD_OF, *FORMER)]
        live.sort(key=lambda one: (one["is_self"], one["heard_ago_s"] or 0.0))
        self.addresses = [str(each) for one in live[:_MAX_FAILOVER] for each in one["addresses"]]
        self._values: dict[str, list[Any]] = {
            one["node"]: [
                self.label(one["node"]) if field.key == "name" else field.value(one.get(field.key))
                for field in self.fields
            ]
            for one in nodes
        }

    def _read_swarm(self, raw: Mapping[str, Any]) -> None:
        states = Counter(self.states.values())
        heard_of = states.pop(HEARD_OF, 0) + (number(raw["unlisted"]) or 0)
        counts = ", ".join(f"{count:,} {state}" for state, count in states.items())
        self.counts = f"{states.total()} node{'s' * (states.total() != 1)}: {counts}"
        self.counts += f", and {format_value(heard_of, 'count')} {HEARD_OF}" * bool(heard_of)
        figures, rates = raw["overall"] or {}, raw["rates"]
        # the node counts are in `counts` already
        self.has_tenths = states.total() - sum(states[one] for one in FORMER) >= TENTH_FROM
        fields = [one for one in SWARM[2:] if self.has_tenths or one.key != "worst_tenth_accuracy"]
        shown = [(field.title, figures.get(field.key), field.format) for field in fields]
        self.figures = ", ".join(
            f"{title} {format_value(value, form)}" for title, value, form in shown
        )
        if number(figures.get("mean_accuracy")) is not None and raw.get("scored"):
            self.figures += printable(f"; the accuracy is {raw['scored']}")
        self.traffic = (
            f"{format_value(rates['bytes_in_per_s'], 'bytes')}/s in, "
            f"{format_value(rates['bytes_out_per_s'], 'bytes')}/s out, "
            f"{format_value(rates['exchanges_per_s'], 'number')} exchanges/s"
        )
        kind = "only members, over TLS" if raw["is_keyed"] else "open"
        weights = format_value(raw["parameters"], "count")
        self._about = (
            f"{kind}, fault model {raw['fault_model']}, topology {raw['topology']}, "
            f"{weights} weights"
        )
        self._incompatible = [f"{address}: {why}" for address, why in raw["incompatible"].items()]
        alarms = (f"alarm at {text}" for text in raw.get("alarms", ()))
        notices = *raw["warnings"], *alarms, *raw["throttled"], *raw.get("replaced", ())
        self.notices = [printable(text) for text in notices]
        serves = next((one.get("serves") for one in raw["nodes"] if one["node"] == self.node), None)
        self.progress = [text for text in (run_line(raw), result_line(raw, serves)) if text]
        self.at = _time(raw["at"])
        self.events = [
            (_time(one["at"]), printable(f"{self.label(one['node'])} {one['kind']}{detail}"))
            for one in raw["timeline"]
            for detail in [f": {one['detail']}" * bool(one["detail"])]
        ]
        self.exchanges = [
            (_time(one["at"]), printable(f"{self.label(one['peer'])}: {one['why']}"))
            for one in raw["merges"]
        ]

    def _read_curves(self, curves: Mapping[str, Any], before: View | None) -> None:
        known = before.accuracy if before else {}
        self.accuracy: dict[str, list[Any]] = {
            node: _extend(known.get(node, []), curves["nodes"].get(node, ()), 1)
            for node in self.states
        }
        self.overall: list[Any] = _extend(before.overall if before else [], curves["overall"], 3)
        edges, counts = (self.raw["staleness"][key] for key in ("edges", "counts"))
        self.staleness = [number(edge) for edge in edges], [number(count) or 0 for count in counts]

    def label(self, node: str | None = None) -> str:
        """Return a node's name, plus an id prefix if ambiguous; by default the source node's."""
        node = node or self.node
        return self._labels.get(node) or printable(node[:8])

    def rows(self, limit: int | None = None) -> dict[str, list[str]]:
        """Return formatted rows by id, sorted by name; nodes that were only heard of are last."""
        nodes = sorted(
            self._values, key=lambda one: (self.states[one] == HEARD_OF, self.label(one))
        )
        formats = [field.format for field in self.fields]
        return {
            node: list(map(format_value, self._values[node], formats, strict=False))
            for node in nodes[:limit]
        }

    def line(self) -> str:
        """Format a one-line summary."""
        parts = self.swarm, self.counts, *self.progress, self.figures, self.traffic, *self.notices
        return "  ".join(parts)

    def table(self) -> str:
        """Format the whole view as a plain table."""
        shown = [[field.title for field in self.fields], *self.rows().values()]
        widths = [max(map(cell_len, column)) for column in zip(*shown, strict=True)]
        lines = [
            f"swarm '{self.swarm}'  {self.counts}",
            *self.progress,
            self._about,
            "",
            *(
                "  ".join(map(set_cell_size, row, widths[: self.columns], strict=False)).rstrip()
                for row in shown
            ),
            "",
            f"swarm     {self.figures}",
            f"traffic   {self.traffic} at {self.label()}",
            *(f"notice    {text}" for text in self.notices),
            *(f"merged    {clock(at)}  {text}" for at, text in self.exchanges[:_LATEST]),
            *(f"happened  {clock(at)}  {text}" for at, text in self.events[:_LATEST]),
            *(f"left out  {text}" for text in self._incompatible),
        ]
        return "\n".join(map(printable, lines))


def clock(at: float) -> str:
    """Format Unix seconds as local time of day."""
    return time.strftime("%H:%M:%S", time.localtime(at))


def _time(at: float) -> float:
    """Validate a timestamp in Unix seconds.

    Raises:
        ValueError: it is out of range.
    """
    if not 0 <= at < _MAX_TIME:
        raise ValueError(f"{at} is not a valid timestamp")
    return at


def _extend(earlier: list[Any], later: Iterable[Sequence[Any]], figures: int) -> list[Any]:
    """Append points to a curve, keeping the first `figures` values of each."""
    points = earlier + [(_time(at), *map(number, values[:figures])) for at, *values in later]
    if len(points) > POINTS_MAX:
        del points[1 : POINTS_MAX // 2 : 2]
    return points


class Snapshot(NamedTuple):
    """The latest view and the state of the connection.

    Attributes:
        view: the newest; None before the first.
        source: the node being followed, or why there is none.
        is_live: whether a node is streaming now.
    """

    view: View | None
    source: str
    is_live: bool
