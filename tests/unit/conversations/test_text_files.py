"""How an attached text is decoded."""

import codecs

import pytest

from zmqagents.conversations import File
from zmqagents.conversations.text_files import file_text, substitutes, why_unreadable

TEXT = "Müller;3 €"


@pytest.mark.parametrize(
    ("content", "charset"),
    [
        (TEXT.encode(), ""),
        (TEXT.encode("utf-8-sig"), ""),
        (codecs.BOM_UTF16_LE + TEXT.encode("utf-16-le"), ""),
        (codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"), "; charset=windows-1252"),
        (codecs.BOM_UTF32_LE + TEXT.encode("utf-32-le"), ""),
        (codecs.BOM_UTF32_BE + TEXT.encode("utf-32-be"), ""),
        (TEXT.encode("cp1252"), ';header=present;Charset="Windows-1252"'),
        (TEXT.encode(), "; charset=windows-1252"),
    ],
)
def test_text_is_decoded_by_its_mark_then_as_utf_8_then_by_its_charset(content, charset):
    assert file_text(content, f"text/csv{charset}") == TEXT


def test_declared_utf_16_is_not_taken_for_utf_8():
    assert file_text("a;1".encode("utf-16-le"), "text/csv; charset=utf-16le") == "a;1"


@pytest.mark.parametrize("charset", ["", "utf-8", "no-such", "base64", "unicode_escape"])
def test_encoding_is_never_guessed(charset):
    assert file_text(TEXT.encode("cp1252"), f"text/csv; charset={charset}") is None


def test_truncated_utf_16_is_unknown():
    assert file_text(TEXT.encode("utf-16")[:-1], "text/csv") is None


@pytest.mark.parametrize(
    ("content", "media_type"),
    [(b"", "text/csv"), (TEXT.encode("utf-8-sig"), "text/csv"), (b"\xff\xfe", "audio/mpeg"), ("a", "text/csv")],
)
def test_model_gets_utf_8_and_whatever_is_no_text_unchanged(content, media_type):
    assert substitutes(content, media_type, None) is None


def test_csv_with_the_media_type_of_excel_is_text():
    excel = "application/vnd.ms-excel"
    assert substitutes(TEXT.encode("utf-16"), excel, "A.CSV") == [File(excel, TEXT.encode(), name="A.CSV")]
    assert ["UTF-8" in why_unreadable(excel, name) for name in ("a.csv", "a.xls")] == [True, False]
