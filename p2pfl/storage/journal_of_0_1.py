"""The journal of 0.1, schema 1, as today's tables.

Each query gives one of today's tables from the old ones. A reader lays them over the file as
temporary views and leaves it as it is; a node converts its own journal once, in one transaction.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping

_IS_NOTICE = "(peer IS NOT NULL OR kind IN ('held', 'rescued'))"

_QUERIES: Mapping[str, str] = {
    "started": """
        SELECT id, wall, at, node, name, run AS swarm, layout, address, incarnation, age, resumed
        FROM main.started""",
    "evaluated": "SELECT * FROM main.measured",
    "exchanged": """
        SELECT id, wall, at, peer,
            CASE role WHEN 'asked' THEN 'initiator' WHEN 'answered' THEN 'responder' ELSE role END
                AS role,
            CASE outcome WHEN 'adopt' THEN 'catch-up' WHEN 'adopted' THEN 'caught-up'
                WHEN 'refused: run' THEN 'refused: swarm' ELSE outcome END AS outcome,
            weight, staleness, distance, bytes_in, bytes_out, seconds, reach
        FROM main.exchanged""",
    "fault": f"SELECT id, wall, at, kind, detail FROM main.fault WHERE NOT {_IS_NOTICE}",  # noqa: S608
    "notice": f"""
        SELECT id, wall, at,
            CASE kind WHEN 'held' THEN 'throttled' WHEN 'rescued' THEN 'resynced'
                WHEN 'kept-out' THEN 'incompatible' ELSE kind END AS kind,
            detail, peer
        FROM main.fault WHERE {_IS_NOTICE}""",  # noqa: S608
}
_REPLACED = ("started", "measured", "exchanged", "fault")


def overlay(db: sqlite3.Connection, table: str) -> None:
    """Let a table of a journal of 0.1 read as today's, on this connection only.

    Raises:
        sqlite3.Error: the file is not such a journal.
    """
    if table in _QUERIES:
        db.execute(f"CREATE TEMP VIEW {table} AS {_QUERIES[table]}")


def set_old_tables_aside(db: sqlite3.Connection) -> None:
    """Begin a conversion: move the rows of the changed tables into temporary ones.

    Raises:
        sqlite3.Error: the file is not a journal of 0.1, or cannot be written.
    """
    for table, query in _QUERIES.items():
        db.execute(f"CREATE TEMP TABLE old_{table} AS {query}")
    for table in _REPLACED:
        db.execute(f"DROP TABLE main.{table}")


def restore_rows(db: sqlite3.Connection) -> None:
    """End a conversion, once today's tables exist.

    Raises:
        sqlite3.Error: the file cannot be written.
    """
    for table in _QUERIES:
        names = ", ".join(row[1] for row in db.execute(f"PRAGMA table_info(old_{table})"))
        db.execute(f"INSERT INTO main.{table} ({names}) SELECT {names} FROM old_{table}")  # noqa: S608
        db.execute(f"DROP TABLE old_{table}")
