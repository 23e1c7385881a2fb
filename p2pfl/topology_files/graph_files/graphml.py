"""Reads GraphML."""

from __future__ import annotations

import re
from io import BytesIO
from xml.parsers import expat

import networkx as nx

from p2pfl.errors import ConfigError
from p2pfl.support.decoding import decode_text
from p2pfl.topology_files.graph_files.vertices import VertexCount, with_names_as_labels


def read_graphml(content: bytes, count: VertexCount) -> nx.Graph:
    """Read GraphML; its ids are the vertices."""
    xml = _as_xml(content)
    _count_vertices(xml, count)
    try:
        return with_names_as_labels(nx.read_graphml(BytesIO(xml)))
    except (nx.NetworkXError, SyntaxError, LookupError, ValueError) as error:
        # a damaged XML file is a SyntaxError to the parser, an unknown encoding a LookupError
        raise ConfigError(f"not GraphML: {error}") from None
    except RecursionError:
        raise ConfigError("its groups are nested too deeply; save it without groups") from None


def _as_xml(content: bytes) -> bytes:
    """Recode to UTF-8, as editors change a file's encoding but not its declaration."""
    declared = re.match(rb"<\?xml[^>]*encoding=[\"'](?!utf)", content, re.IGNORECASE)
    if declared:
        return content
    return re.sub(r"\A\s*<\?xml[^>]*>", "", decode_text(content)).encode()


def _count_vertices(xml: bytes, count: VertexCount) -> None:
    """Count in a pass of its own, since networkx first builds the tree of the whole file."""

    def on_element(name: str, attributes: dict[str, str]) -> None:
        if name.rpartition(":")[2] == "edge":
            count.add_link(attributes.get("source", ""), attributes.get("target", ""))

    parser = expat.ParserCreate()
    parser.StartElementHandler = on_element
    try:
        parser.Parse(xml, True)
    except ConfigError:
        raise
    except expat.ExpatError, LookupError, ValueError:
        return  # networkx meets the same fault, and names it
