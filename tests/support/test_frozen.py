"""Copies of records."""

from dataclasses import replace

import pytest

from p2pfl.core.wire.messages import NodeStatus
from p2pfl.support.frozen import replaced


def test_a_record_is_replaced_as_by_dataclasses():
    status = NodeStatus("a1", 1, 2, 0.5, b"values")
    assert replaced(status, version=3) == replace(status, version=3)
    assert status.version == 2
    with pytest.raises(AttributeError):
        replaced(status, versions=3)
