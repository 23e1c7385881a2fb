"""What a node tells of the swarm (`/v1/view`), as texts for a terminal.

The table has the columns of the schema that the node sends along (`dashboard.view`): what is new
there is shown here too.

Rule of the file: no I/O. A node is a stranger: what has not the form of a view is refused at once,
and its texts become printable. What nobody told is a dash.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Any

from rich.cells import cell_len, set_cell_size

from p2pfl.dashboard.view import FORMAT, HEARD_OF, LEFT, SWARM, Field, number, written
from p2pfl.text import printable

POINTS_MAX = 800
"""Of one curve; a longer one loses every second point of its older half."""

_LATEST, _ASKED = 5, 16
_TIME_MOST = 1e11


class View:
    """All that one node knows at one time.

    Args:
        told: the JSON.
        before: the view before, whose curves go on.

    Attributes:
        told: as given.
        at: Unix seconds by the clock of the node that tells.
        node, swarm: its id, and the swarm that it is in.
        fields: the columns; so many `columns` of them are those of a plain table.
        states: what became of each node, by its id.
        addresses: of some that are there, the latest heard of first; its own come last.
        counted: `6 nodes: 4 training, 1 suspect, 1 dead, and 12 only heard of`.
        figures, traffic: of the whole swarm, and of the node that tells, each in a line.
        notices: what is wrong at the node that tells, and why it holds back.
        events, exchanges: time and sentence of each, the newest first.
        accuracy: time and accuracy of each point, by the id of the node.
        overall: time, mean accuracy, that of the worst tenth, and consensus distance of each point.
        staleness: edges, and how many exchanges lie between them.

    Raises:
        ValueError: it has not the form of a view.
    """

    def __init__(self, told: Mapping[str, Any], before: View | None = None) -> None:
        self.told = told
        try:
            if told["format"] != FORMAT:
                raise ValueError(f"format {told['format']}, expected {FORMAT}")
            self._read_nodes(told["nodes"], told["fields"])
            self._read_swarm(told)
            self._read_curves(told["curves"], before)
        except (ArithmeticError, AttributeError, LookupError, TypeError) as error:
            raise ValueError(f"no view: {error!r}") from None

    def _read_nodes(self, nodes: Sequence[Any], fields: Sequence[Any]) -> None:
        self.node, self.swarm = str(self.told["node"]), printable(self.told["swarm"])
        schema = [[printable(one[key]) for key in Field._fields[:4]] for one in fields]
        self.fields = [Field(*texts) for texts in schema]
        self.columns = 1 + [field.key for field in self.fields].index("remarks")
        often = Counter(one["name"] for one in nodes)
        names = [one["name"] or one["node"][:8] for one in nodes]
        self._labels = {
            one["node"]: printable(f"{name} ({one['node'][:6]})" if often[name] > 1 else name)
            for one, name in zip(nodes, names, strict=True)
        }
        self.states = {one["node"]: printable(one["state"]) for one in nodes}
        there = [one for one in nodes if one["state"] not in (LEFT, "dead", HEARD_OF)]
        there.sort(key=lambda one: (one["is_self"], one["heard_ago_s"] or 0.0))
        self.addresses = [str(each) for one in there[:_ASKED] for each in one["addresses"]]
        self._values: dict[str, list[Any]] = {
            one["node"]: [
                self.label(one["node"]) if field.key == "name" else field.value(one.get(field.key))
                for field in self.fields
            ]
            for one in nodes
        }

    def _read_swarm(self, told: Mapping[str, Any]) -> None:
        states = Counter(self.states.values())
        heard_of = states.pop(HEARD_OF, 0) + (number(told["unlisted"]) or 0)
        counts = ", ".join(f"{count:,} {state}" for state, count in states.items())
        self.counted = f"{states.total()} node{'s' * (states.total() != 1)}: {counts}"
        self.counted += f", and {written(heard_of, 'count')} {HEARD_OF}" * bool(heard_of)
        figures, rates = told["overall"] or {}, told["rates"]
        # how many nodes there are was said
        shown = [(field.title, figures.get(field.key), field.format) for field in SWARM[2:]]
        self.figures = ", ".join(f"{title} {written(value, form)}" for title, value, form in shown)
        self.traffic = (
            f"{written(rates['bytes_in_per_s'], 'bytes')}/s in, "
            f"{written(rates['bytes_out_per_s'], 'bytes')}/s out, "
            f"{written(rates['exchanges_per_s'], 'number')} exchanges/s"
        )
        kind = "only members, over TLS" if told["is_keyed"] else "open"
        weights = written(told["parameters"], "count")
        self._about = (
            f"{kind}, {told['fault_model']}, topology {told['topology']}, {weights} weights"
        )
        self._left_out = [f"{address}: {why}" for address, why in told["incompatible"].items()]
        self.notices = [printable(text) for text in (*told["warnings"], *told["throttled"])]
        self.at = _time(told["at"])
        self.events = [
            (_time(one["at"]), printable(f"{self.label(one['node'])} {one['kind']}{detail}"))
            for one in told["timeline"]
            for detail in [f": {one['detail']}" * bool(one["detail"])]
        ]
        self.exchanges = [
            (_time(one["at"]), printable(f"{self.label(one['peer'])}: {one['why']}"))
            for one in told["merges"]
        ]

    def _read_curves(self, curves: Mapping[str, Any], before: View | None) -> None:
        known = before.accuracy if before else {}
        self.accuracy: dict[str, list[Any]] = {
            node: _joined(known.get(node, []), curves["nodes"].get(node, ()), 1)
            for node in self.states
        }
        self.overall: list[Any] = _joined(before.overall if before else [], curves["overall"], 3)
        edges, counts = (self.told["staleness"][key] for key in ("edges", "counts"))
        self.staleness = [number(edge) for edge in edges], [number(count) or 0 for count in counts]

    def label(self, node: str | None = None) -> str:
        """The name of a node, with a part of its id if others have the same; None: who tells."""
        node = node or self.node
        return self._labels.get(node) or printable(node[:8])

    def rows(
        self,
        by: int = 0,
        *,
        is_reversed: bool = False,
        wanted: str = "",
        most: int | None = None,
    ) -> dict[str, list[str]]:
        """The texts of each node's row, by its id, in the order of a column.

        Args:
            by: the place of that column.
            is_reversed: the largest first. Last of all come those without a value, and only heard
                of.
            wanted: a text that a row must contain, in any case.
            most: rows that are given; None: all.
        """
        known = [node for node, row in self._values.items() if row[by] is not None]
        known.sort(key=lambda node: self._values[node][by], reverse=is_reversed)
        known += [node for node, row in self._values.items() if row[by] is None]
        known.sort(key=lambda node: self.states[node] == HEARD_OF)
        formats = [field.format for field in self.fields]
        texts = ((node, list(map(written, self._values[node], formats))) for node in known)
        found = (one for one in texts if wanted.lower() in " ".join(one[1]).lower())
        return dict(islice(found, most))

    def line(self) -> str:
        """How it stands, in one line."""
        return "  ".join([self.swarm, self.counted, self.figures, self.traffic, *self.notices])

    def table(self) -> str:
        """All of it in lines."""
        shown = [[field.title for field in self.fields], *self.rows().values()]
        widths = [max(map(cell_len, column)) for column in zip(*shown, strict=True)]
        lines = [
            f"swarm '{self.swarm}'  {self.counted}",
            self._about,
            "",
            *("  ".join(map(set_cell_size, row, widths[: self.columns])).rstrip() for row in shown),
            "",
            f"swarm     {self.figures}",
            f"traffic   {self.traffic} at {self.label()}",
            *(f"notice    {text}" for text in self.notices),
            *(f"merged    {clock(at)}  {text}" for at, text in self.exchanges[:_LATEST]),
            *(f"happened  {clock(at)}  {text}" for at, text in self.events[:_LATEST]),
            *(f"left out  {text}" for text in self._left_out),
        ]
        return "\n".join(map(printable, lines))


def clock(at: float) -> str:
    """Time of day here."""
    return time.strftime("%H:%M:%S", time.localtime(at))


def _time(at: float) -> float:
    """Unix seconds.

    Raises:
        ValueError: no clock shows that.
    """
    if not 0 <= at < _TIME_MOST:
        raise ValueError(f"{at} is no time")
    return at


def _joined(earlier: list[Any], later: Iterable[Sequence[Any]], figures: int) -> list[Any]:
    """A curve with new points behind; so many figures of each count."""
    points = earlier + [(_time(at), *map(number, values[:figures])) for at, *values in later]
    if len(points) > POINTS_MAX:
        del points[1 : POINTS_MAX // 2 : 2]
    return points
