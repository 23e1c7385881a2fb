"""A study: one file that every site reads and approves before anything leaves it.

    study.py       what the file may say, and its digest
    draft.py       writes a first file from one site's data
    inviting.py    puts it into an invitation, and reads that
    keys.py        the one key of all its invitations
    task_file.py   what a study's program finds beside itself
    settings.py    a site's configuration under the study, and the options that it refuses
    dry_check.py   whether a site's data fit
    budget.py      which privacy budget pays, and what was spent before
    rosters.py     with whom the rows were summed before
    screen.py      what a site is told before it approves
    approval.py    the approval in the state directory, and amendments
    joining.py     these steps in their order

Nothing here opens a socket, and nothing runs a task file before it is approved.
"""

from p2pfl.products.study.approval import state_dir_for
from p2pfl.products.study.inviting import invite_to, invited, read_invitation
from p2pfl.products.study.joining import Checked, check
from p2pfl.products.study.screen import Part, Screen
from p2pfl.products.study.study import Study, load_study, parse_study

__all__ = [
    "Checked",
    "Part",
    "Screen",
    "Study",
    "check",
    "invite_to",
    "invited",
    "load_study",
    "parse_study",
    "read_invitation",
    "state_dir_for",
]
