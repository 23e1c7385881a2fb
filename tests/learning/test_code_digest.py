"""The digest of a program covers the files beside it that it imports, and no others."""

import hashlib

from p2pfl.learning.task.code_digest import code_digest

FILES = {
    "task.py": "import numpy\nfrom nets import small\ndef train_data():\n    import rows\n",
    "rows.py": "import task\n",
    "nets/__init__.py": "",
    "nets/small.py": "from .layers import block\n",
    "nets/layers.py": "pattern = '\\d'\ndef block(:\n",
    "nets/large.py": "",
    "other.py": "",
}


def written(folder, end="\n"):
    (folder / "nets").mkdir(parents=True)
    for name, text in FILES.items():
        (folder / name).write_text(text, newline=end)
    return folder / "task.py"


def test_only_a_change_of_an_imported_file_changes_it(tmp_path):
    usual, changing = code_digest(written(tmp_path / "windows", "\r\n")), []
    for place, name in enumerate(FILES):
        task = written(tmp_path / str(place))
        (task.parent / name).write_text(f"{FILES[name]}# edited\n")
        changing += [name] if code_digest(task) != usual else []
    assert changing == list(FILES)[:5]


def test_a_single_file_has_the_digits_of_sha256sum_and_a_missing_one_has_none(tmp_path):
    (tmp_path / "task.py").write_bytes(b"import os\n")
    assert code_digest(tmp_path / "task.py") == hashlib.sha256(b"import os\n").hexdigest()[:8]
    assert code_digest(tmp_path / "gone.py") == ""
