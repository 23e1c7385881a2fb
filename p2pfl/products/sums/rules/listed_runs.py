"""The requests for a study's listed questions, which are asked once in each run.

All sites make the same requests, so they meet in them although nobody has sent them. No run's
number is stored or sent: a run has begun at a site that has a record of its first question.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

from p2pfl.products.sums.rules.messages import Request, arguments_text
from p2pfl.products.sums.rules.protocol import digest
from p2pfl.products.sums.rules.question import Question


class ListedRuns:
    """Follows a site's records from run to run.

    Args:
        roster, spec: their digests.
        known: the ids of the requests that the site has a record of; its owner adds to it.
    """

    def __init__(
        self, roster: bytes, spec: str, questions: Sequence[Question], known: Container[bytes]
    ) -> None:
        self._known = known
        first = [
            Request(roster, spec, "", one.program, arguments_text(one), digest("listed", place))
            for place, one in enumerate(questions)
        ]
        self._runs = [first, _following(first)]

    @property
    def earlier(self) -> list[list[Request]]:
        """Those of each run before the current one."""
        return self._caught_up()[:-2]

    @property
    def current(self) -> list[Request]:
        """Those of the latest run that has begun, or else of the first."""
        return self._caught_up()[-2]

    @property
    def next(self) -> list[Request]:
        """Those of the run after it."""
        return self._caught_up()[-1]

    def _caught_up(self) -> list[list[Request]]:
        while (last := self._runs[-1]) and last[0].id in self._known:
            self._runs.append(_following(last))
        return self._runs


def _following(run: Sequence[Request]) -> list[Request]:
    return [one._replace(nonce=digest("listed again", one.nonce)) for one in run]
