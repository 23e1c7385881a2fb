import pytest

from p2pfl.products.media.markup import is_html, visible_text


@pytest.mark.parametrize(
    ("page", "words"),
    [
        ("one<br />two<BR>three", "one two three"),
        ("<td>re<b>fund</b></td><td>3 &lt; 4 &amp; 5 > 2</td>", "refund 3 < 4 & 5 > 2"),
        ("<!DOCTYPE html><head><title>Hi</title><script>a<b</script></head>you", "Hi you"),
        ("<!--[if mso]><xml><o:p>96</o:p></xml><![endif]--><p>Dear<o:p></o:p></p>", "Dear"),
        ("<p>from <ann@example.org></p>", "from <ann@example.org>"),
    ],
)
def test_only_the_words_that_a_browser_shows_stay(page, words):
    assert is_html(page)
    assert visible_text(page) == words


def test_prose_with_angle_brackets_is_no_html():
    assert not any(map(is_html, ["if a <b and c> d", "Ann <ann@example.org>", "use a <div> here"]))
