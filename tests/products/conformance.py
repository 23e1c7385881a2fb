"""Has mypy check each entry of `product_loader` against the type that the node has stated for it.

Nothing here runs: an assignment is only the way to ask mypy whether two types fit.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from p2pfl import product_loader
    from p2pfl.build.role import products as build
    from p2pfl.cli.product_parts import products as cli
    from p2pfl.products.cli.export_onnx import export_onnx
    from p2pfl.products.cli.roster_news import RosterNews
    from p2pfl.products.cli.study import invite_to_study
    from p2pfl.products.roster.questions_folder import newest_model
    from p2pfl.products.roster.site import RosterSite
    from p2pfl.products.study.approval import approved_study
    from p2pfl.products.tables.analytics.report import reporter
    from p2pfl.products.tables.reading.reading import is_table
    from p2pfl.products.tables.report import summed
    from p2pfl.products.tables.report.content import TableModel
    from p2pfl.products.tables.report.participants import participants
    from p2pfl.products.tables.roles.relay import RelaySpecs
    from p2pfl.products.tables.roles.training import ScaledRole, TableRole
    from p2pfl.products.tables.scenarios.files import node_tables
    from p2pfl.products.tables.scenarios.learners import TableLearners
    from p2pfl.products.tables.serving.server import table_server
    from p2pfl.report import content, page
    from p2pfl.scenario.engine.tables import products as scenario

    product_loader.is_table = is_table
    product_loader.newest_model = newest_model
    product_loader.reporter = reporter

    build.TableRole = TableRole
    build.ScaledRole = ScaledRole
    build.RosterSite = RosterSite
    build.RelaySpecs = RelaySpecs

    cli.export_onnx = export_onnx
    cli.invite_to_study = invite_to_study
    cli.RosterNews = RosterNews
    cli.approved_study = approved_study
    cli.table_server = table_server

    scenario.node_tables = node_tables
    scenario.TableLearners = TableLearners

    content.products.TableModel = TableModel
    content.products.summed = summed
    page.products.participants = participants
    page.products.summed = summed
