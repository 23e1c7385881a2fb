"""What a running node tells its terminal."""

import pytest

from p2pfl.cli.inspect import format_status
from p2pfl.cli.node_news import NodeNews
from p2pfl.cli.watch_view import View
from tests.cli import test_inspect
from tests.cli.watch_server import view

STATUS = {
    "state": "training",
    "members": [],
    "accuracy": 0.9,
    "test": "auc 0.95",
    "loss": 0.3,
    "cycles": 7,
    "age": 140,
    "staleness_cycles": 0.5,
    "exchanges": {"initiator": {}, "responder": {}},
    "throttled": [],
    "plan_left": None,
    "downloaded": None,
    "privacy": None,
}
RESULT = {"id": "3fa91c0b22de", "sites": ["north", "south"], "score": "AUC 0.91", "ago_s": 1.0}
WAITING = {"state": "waiting", "text": "waiting for 1 more site", "members": 3, "result": None}
ENDED = WAITING | {"state": "ended", "text": "the run has ended", "result": RESULT}


def member(name, status="alive", *, left=False, is_met=True):
    return {"node": name * 8, "name": name, "status": status, "left": left, "is_met": is_met}


def told(news, seconds, **changes):
    return [line for now in seconds for line in news.lines(STATUS | changes, now)]


def test_it_tells_who_came_and_went():
    news = NodeNews()

    def attendance(seconds, *members):
        return [line for line in told(news, seconds, members=members) if "peers" not in line]

    rumour = member("fake", is_met=False)
    assert attendance([0, 1], member("west"), member("south"), rumour) == [
        "south, west joined; now with south, west"
    ]
    gone = member("south", "dead", left=True), member("west", "dead")
    assert attendance(range(2, 20), *gone) == ["south left; west stopped answering; alone now"]
    assert attendance([20], gone[0], member("west")) == ["west came back; now with west"]
    assert attendance(range(21, 60)) == ["west dropped out; alone now"]


def test_a_restart_for_a_new_spec_is_no_departure():
    news = NodeNews()
    told(news, [0], members=[member("west")])
    assert told(news, [1, 2], members=[member("west", "dead", left=True)]) == []
    assert told(news, [3], members=[]) + told(news, [4], members=[member("west")]) == []


def test_the_protocols_figures_are_for_verbose_and_for_logs():
    assert told(NodeNews(), range(30)) == ["accuracy 0.900  auc 0.95  peers 0"]
    (line,) = told(NodeNews(verbose=True), [5])
    assert (
        line == "cycle 7  age 140  accuracy 0.900  auc 0.95  peers 0  exchanges 0  staleness 0.50"
    )
    assert told(NodeNews(is_log=True), [5]) == [line]


@pytest.mark.parametrize("is_log", [False, True])
def test_a_score_is_told_when_it_has_moved_and_not_while_it_wavers(is_log):
    def times(accuracy):
        news = NodeNews(is_log=is_log)
        return [now for now in range(240) if told(news, [now], cycles=now, accuracy=accuracy(now))]

    assert times(lambda now: 0.9 + now % 7 / 1000) == [5]
    assert times(lambda now: 0.9 - now / 10_000) == [5, 140]
    assert times(lambda now: now / 240) == [5, 10, 20, 40, 80, 140, 200]


def test_a_resting_swarm_is_silent_though_its_score_wavers():
    news = NodeNews(lambda: ["alone / swarm"])
    assert len(told(news, [100], state="resting")) == 3
    for now in range(101, 1000):
        assert told(news, [now], state="resting", accuracy=now / 1000) == []
    assert told(news, [1000], accuracy=0.5)[0].startswith("accuracy 0.500")


def test_failed_exchanges_are_told_once_if_none_succeeded():
    failed = {"initiator": {"timeout": 2, "unreachable": 1}, "responder": {}}
    assert told(NodeNews(), range(30), exchanges=failed)[1:] == [
        "no exchange of models has succeeded yet; mostly: timeout"
    ]
    assert told(NodeNews(), range(30), exchanges=failed | {"responder": {"flow": 1}})[1:] == []


def test_the_run_is_told_when_it_changes_and_its_result_at_the_latest_at_the_end():
    news = NodeNews()
    assert told(news, [0], progress=WAITING | {"text": "for a moment"}) == []
    assert told(news, range(1, 5), progress=WAITING) == ["waiting for 1 more site"]
    assert news.last_lines(STATUS | {"progress": ENDED}) == [
        "result: model 3fa91c0b22de of north, south: AUC 0.91",
    ]


def test_status_and_watch_show_the_run_as_it_arrives_in_json():
    served = test_inspect.STATUS | {"progress": ENDED}
    shown = View(view(0) | {"progress": served["progress"]})
    for text in (format_status(served), shown.table(), shown.line()):
        assert "the run has ended" in text
        assert "model 3fa91c0b22de of north, south: AUC 0.91" in text


def test_a_rate_limit_is_told_once_and_a_pause_whenever_it_begins():
    news = NodeNews()
    rate = "exchanges are limited to 0.1 MB/s"
    load = "training paused: other programs take {} % of the processor".format
    states = [rate], [], [rate], [load(80), rate], [load(93)], [], [load(70), rate]
    lines = [line for state in states for line in told(news, [0], throttled=state)]
    assert lines == [rate, load(80), load(70)]
