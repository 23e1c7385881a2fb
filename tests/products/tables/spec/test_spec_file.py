import pytest

from p2pfl.errors import ConfigError
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec_file import read_spec, spec_text
from tests.products.tables.made_up import patients, site

WRITTEN = """
[label]
name = "state"
kind = "category"
classes = ["well", "ill"]

[[columns]]
name = "age"
kind = "number"
range = [20, 100]
"""


@pytest.mark.parametrize("label", ["state", "cost"])
def test_a_written_spec_reads_back_the_same(tmp_path, label):
    rows = patients(400, wards=['"quoted"', "back\\slash ü", "x" * 90])
    spec = fit_spec([site(rows, label).summary])
    for one in (spec, spec.for_privacy()):
        (tmp_path / "spec.toml").write_text(spec_text(one), encoding="utf-8")
        assert read_spec(tmp_path / "spec.toml").facts() == one.facts()


def test_a_spec_can_be_written_from_public_ranges(tmp_path):
    (tmp_path / "spec.toml").write_text(WRITTEN)
    (age,) = read_spec(tmp_path / "spec.toml").columns
    assert (age.mean, age.deviation, age.knots) == (60, 20, tuple(range(20, 101, 10)))


@pytest.mark.parametrize(
    ("old", "new", "sentence"),
    [
        ("[20, 100]", "[100, 20]", "column 'age': range must be"),
        ("range", "rnage", "column 'age': unknown key 'rnage'"),
        ('"number"', '"numeric"', "column 'age': kind must be"),
        ('"ill"', '"Well"', "label: the classes have 'well' twice"),
        ("[label]", "version = 3\n[label]", "'version': Input should be 1 or 2"),
        ('"number"', '"date"\nbuckets = 64', "need version = 2 at the top"),
        ("[label]", "[label", "not TOML"),
    ],
)
def test_a_mistake_in_a_spec_is_named(tmp_path, old, new, sentence):
    (tmp_path / "spec.toml").write_text(WRITTEN.replace(old, new))
    with pytest.raises(ConfigError, match=sentence):
        read_spec(tmp_path / "spec.toml")
