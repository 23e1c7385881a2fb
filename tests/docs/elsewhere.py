"""A plugin that fails a test which no longer runs the offered commands that are left to it.

A command counts if the test starts a process for it, or if it succeeds in the test's own process.
"""

import subprocess
import sys
from contextlib import contextmanager

import pytest

ELSEWHERE = {
    "tests/access/test_offers.py::test_a_node_without_the_new_key_gets_in_as_its_warning_says": [
        "allow"
    ],
    "tests/cli/test_inspect.py::test_status_accepts_an_address_or_a_url": ["status --json"],
    "tests/cli/test_page.py::test_with_the_key_the_page_is_shown_on_this_device_until_ctrl_c": [
        "page --open"
    ],
    "tests/cli/test_serve.py::test_it_serves_the_model_of_a_task": ["serve --task"],
    "tests/products/cli/test_sums.py::"
    "test_sites_get_tables_and_a_model_and_keep_them_when_their_nodes_stop": [
        "regress",
        "train --question --out",
    ],
    "tests/integration/test_keyed.py::"
    "test_a_strict_swarm_accepts_admitted_nodes_and_drops_revoked_ones": [
        "cert revoke --key-file",
        "node --cert --deny-list",
    ],
    "tests/integration/test_roster.py::"
    "test_sites_behind_nats_get_the_pooled_fit_though_one_is_killed": [
        "node --spec --roster",
        "questions",
    ],
    "tests/integration/test_study_sums.py::"
    "test_three_clinics_behind_nats_get_the_odds_ratios_of_the_manual": [
        "node --no-data --join --port",
        "roll-call --heard",
    ],
    "tests/page/test_join.py::test_a_site_reads_out_its_digits_and_answers_questions": [
        "join --name --stay"
    ],
    "tests/products/media/test_choice.py::test_a_site_with_the_folder_of_backbones_needs_no_hub": [
        "backbones --text-model --out"
    ],
}
"""By test, the commands and their options; these need running nodes, certificates or a hub."""


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item):
    if not (lines := ELSEWHERE.get(item.nodeid.partition("[")[0])):
        return (yield)
    with _commands_run() as run:
        result = yield
    words = [{str(word).partition("=")[0] for word in command} for command in run]
    missing = [line for line in lines if not any(set(line.split()) <= one for one in words)]
    assert not missing, f"a message offers {missing}, which {__name__} leaves to this test"
    return result


@contextmanager
def _commands_run():
    """Collect the words of each command."""
    from p2pfl.cli import cli

    run, main, popen = [], cli.main, subprocess.Popen.__init__

    def in_this_process(args, **options):
        status = 1
        try:
            return (status := main(args, **options))
        except SystemExit as end:
            status = end.code
            raise
        finally:
            if not status:
                run.append(args)

    def started(self, args, *others, **options):
        popen(self, args, *others, **options)
        if isinstance(args, list | tuple) and "p2pfl" in args:
            run.append(args)

    def forked(self, arguments, *others):
        fork(self, arguments, *others)
        run.append(arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(vars(cli), "main", in_this_process)
        patch.setattr(subprocess.Popen, "__init__", started)
        if sys.platform != "win32":  # which cannot fork
            from tests.integration.nodes import Forked

            fork = Forked.__init__
            patch.setattr(Forked, "__init__", forked)
        yield run
