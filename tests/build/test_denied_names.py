"""`--deny` finds a member by what the node's checkpoint knows of it."""

from types import SimpleNamespace

import pytest

from p2pfl.build import deny_option
from p2pfl.core.results.node_state import KnownMember
from p2pfl.core.results.provenance import Provenance
from p2pfl.errors import ConfigError

OLD, NEW = "1" * 32, "2" * 32


def test_a_denied_name_does_not_pass_to_a_successor_nor_stop_the_start(
    monkeypatch, tmp_path, caplog
):
    def denied(word, *excluded):
        members = tuple(KnownMember(node, "pi", 0, "", "") for node in (OLD, NEW))
        latest = SimpleNamespace(
            provenance=Provenance(0, 0).with_node_state(members=members, excluded=excluded)
        )
        monkeypatch.setattr(deny_option, "list_models", lambda _: SimpleNamespace(latest=latest))
        return deny_option.denied_ids([word], tmp_path)

    assert denied("pi", OLD) == (OLD,)
    assert "--deny pi is taken as node 11111111" in caplog.text
    assert denied(NEW[:8], OLD) == (NEW,)
    with pytest.raises(ConfigError, match=r"fits pi \(11111111\), pi \(22222222\)"):
        denied("pi")
