"""An agent that lists no text among its media types still takes a text file, in any known encoding."""

import pytest
from a2a.utils.errors import ContentTypeNotSupportedError

from zmqagents.conversations import File
from zmqagents.http.a2a.parts import check_media_types

ROWS = "Müller;3 €"


def test_text_needs_a_mark_or_a_charset():
    known = [File("text/csv", ROWS.encode("utf-16")), File("text/csv; charset=cp1252", ROWS.encode("cp1252"))]
    check_media_types(known, ["image/*"])
    with pytest.raises(ContentTypeNotSupportedError, match=r"prices\.csv .* save it as UTF-8"):
        check_media_types([File("text/csv", ROWS.encode("cp1252"), name="prices.csv")], ["image/*"])
    with pytest.raises(ContentTypeNotSupportedError, match=r"takes only image/\*"):
        check_media_types([File("application/zip", b"PK\xfc")], ["image/*"])
