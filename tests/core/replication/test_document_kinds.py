"""Documents are read by their declared kind."""

import pytest

from p2pfl.core.replication.documents import RETIRED, DocumentStore
from p2pfl.core.replication.kinds import DocumentKind, declare, may_tell_of_data
from p2pfl.core.replication.reader import Reader
from p2pfl.errors import ConfigError, WireError
from p2pfl.products.sums.rules.messages import DOCUMENTS
from p2pfl.results.seals.rules.statement import STATEMENT


def words(data):
    if not data.isascii():
        raise WireError("it is not ASCII")
    return data.decode().split()


WORDS = DocumentKind("words", words, tells_of_data=False)


def documents(**contents):
    found = []
    for author, data in contents.items():
        store = DocumentStore(author, 1)
        store.publish(WORDS, data, 0.0)
        store.publish("other", b"passed over", 0.0)
        found += store
    return found


def test_unchanged_bytes_give_the_same_object():
    reader = Reader(WORDS)
    first = reader.read(documents(east=b"a b", west=b"c"))
    second = reader.read(documents(east=b"a b", west=b"d"))
    assert second == {"east": ["a", "b"], "west": ["d"]}
    assert second["east"] is first["east"]


def test_an_invalid_document_is_reported_once_and_its_author_is_listed_while_it_lasts():
    reported = []
    reader = Reader(WORDS, lambda document, error: reported.append((document.author, str(error))))
    for _ in range(2):
        assert reader.read(documents(east=b"a", west=b"\xff")) == {"east": ["a"]}
        assert reader.invalid == {"west"}
    assert reported == [("west", "it is not ASCII")]
    reader.read(documents(west=b"mended"))
    assert reader.invalid == set()


def test_only_a_declared_kind_is_known_to_tell_nothing_of_data():
    assert not any(map(may_tell_of_data, (*DOCUMENTS, RETIRED)))
    assert may_tell_of_data(STATEMENT.name)
    assert may_tell_of_data("of-a-later-one")


@pytest.mark.parametrize("name", ["", "contact_address", "Contact", "a" * 17, "contact\n"])
def test_a_name_that_peers_would_refuse_is_neither_declared_nor_published(name):
    with pytest.raises(ConfigError, match="1 to 16 lower-case letters"):
        declare(name, words, tells_of_data=False)
    store = DocumentStore("east", 1)
    with pytest.raises(ConfigError, match="1 to 16 lower-case letters"):
        store.publish(name, b"a", 0.0)
    assert not list(store)


def test_two_kinds_cannot_have_one_name():
    with pytest.raises(ConfigError, match="'run' is declared already"):
        declare("run", words, tells_of_data=False)
