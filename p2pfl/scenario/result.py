"""What `Scenario.run` returns: the figures, tables and plots of one run."""

from __future__ import annotations

import math
import os
from collections import Counter
from dataclasses import dataclass
from importlib.util import find_spec
from typing import TYPE_CHECKING

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.scenario import checks
from p2pfl.scenario.evidence import failures
from p2pfl.scenario.output.tables import series
from p2pfl.scenario.output.wording import data_texts
from p2pfl.scenario.spec.measures import METRIC
from p2pfl.scenario.trace import Presence, Trace
from p2pfl.support.files import user_path

if TYPE_CHECKING:
    import networkx as nx
    from matplotlib.figure import Figure
    from pandas import DataFrame


@dataclass(frozen=True, repr=False, eq=False)
class Result:
    """One run of a scenario. Printing it gives its main figures, and why it has failed if it has.

    Attributes:
        trace: all measurements as arrays by sample and node, and the final `models`.
    """

    trace: Trace

    @property
    def figures(self) -> dict[str, float]:
        """The figures that `expect` can bound, by name; NaN where one was not measured."""
        found = checks.figures(self.trace)
        return {name: math.nan if value is None else value for name, value in found.items()}

    @property
    def passed(self) -> bool:
        """Whether every expectation held and no node failed, as for `p2pfl run`."""
        return checks.passed(self.trace)

    def frame(self, *, by_node: bool = False) -> DataFrame:
        """Return a pandas data frame with a row for each sample, or for each sample and node."""
        _require("pandas", "a data frame")
        from pandas import DataFrame

        trace = self.trace
        if not by_node:
            return DataFrame(series(trace))
        columns = {
            "seconds": np.repeat(trace.times, len(trace.names)),
            "node": np.tile(trace.names, len(trace.times)),
            "presence": np.array([state.name.lower() for state in Presence])[trace.presence],
            **{name: getattr(trace, name) for name in ("accuracy", "loss", "cycles", "age")},
            "sent_bytes": trace.sent,
            **{METRIC + name: values for name, values in trace.metrics.items()},
        }
        if trace.label_column:
            columns["label"] = np.tile(trace.label_column, len(trace.times))
        return DataFrame({name: values.ravel() for name, values in columns.items()})

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Return a matplotlib figure of the run's curves and events; save it if a path is given."""
        _require("matplotlib", "a plot")
        from p2pfl.scenario.plots import plot_run

        return plot_run(self.trace, None if path is None else user_path(path))

    def graph(
        self, since: float = 0.0, until: float = math.inf, *, labels: bool = False
    ) -> nx.Graph:
        """Return the links that were used between two times, with their number of `exchanges`.

        Its nodes are n1, n2, ..., or with `labels` have the names that the topology gave them.
        """
        import networkx as nx

        names, rows = self.trace.names, self.trace.exchanges
        names = (labels and self.trace.label_column) or names
        ends = np.sort(rows[(since <= rows[:, 0]) & (rows[:, 0] < until), 1:].astype(int))
        graph = nx.empty_graph(names)
        for (a, b), count in sorted(Counter(map(tuple, ends.tolist())).items()):
            graph.add_edge(names[a], names[b], exchanges=count)
        return graph

    def __repr__(self) -> str:
        trace, scenario, figures = self.trace, self.trace.scenario, self.figures
        verdict = "passed" if self.passed else "FAILED"
        main = ("mean_accuracy", "mean_loss", "consensus_distance", "offline_share")
        lines = [
            f"{scenario.name} ({scenario.nodes} nodes, seed {scenario.seed}): {verdict}",
            *(f"{name} {figures[name]:.4g}" for name in main if not math.isnan(figures[name])),
            f"links used: {trace.link_use}",
            *(
                f"expected {one.name} {one.bound}, measured {figures.get(one.name, math.nan):.4g}"
                for one in checks.check_expectations(trace)
                if not one.held
            ),
            *(f"data of {text}" for text in data_texts(trace)),
            *(f"{name} exited unexpectedly: {why}" for name, why in trace.deaths.items()),
            *(f"{name} was still starting at the end" for name in trace.unready),
            *dict.fromkeys([*failures(trace), *trace.notes]),
        ]
        return "\n  ".join(lines)


def _require(package: str, what: str) -> None:
    if find_spec(package) is None:
        raise ConfigError(f"{what} needs {package}, which is not installed; pip install {package}")
