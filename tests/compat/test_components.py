"""What release 0.4 had on the components of a node is still found there."""

from tests.results.runs import Run


def test_members_that_have_moved_are_forwarded(tmp_path):
    run = Run(tmp_path)
    east, host = run.site("east"), run.add("host")

    async def script():
        run.start()
        node = east.node
        assert node.trainer.record_evaluation == node.progress.record_evaluation
        assert node.keeper.keep_sealed == node.keeper.results.keep_sealed
        assert node.keeper.run_number == 1
        assert (node.progress.learner, node.progress.spending) == (node.learner, None)
        assert node.rounds is None
        assert host.node.rounds is not None

    run.play(script)
