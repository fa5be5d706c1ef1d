import pytest

from runlane.core.text_files import WINDOWS_WESTERN, decode_text


@pytest.mark.parametrize("legacy", [None, WINDOWS_WESTERN])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_byte_order_mark_selects_the_encoding_and_is_dropped(encoding, legacy):
    assert decode_text("\ufeffGröße".encode(encoding), legacy=legacy) == "Größe"


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
@pytest.mark.parametrize(
    "text", ["Größe €", "café", "Señor, año", "Accès non autorisé à l'hôte", "Ação não é válida", "på øya"]
)
def test_short_western_text_is_read_exactly(text, encoding):
    assert decode_text(text.encode(encoding), legacy=WINDOWS_WESTERN) == text


def test_encoding_is_guessed_when_the_legacy_encoding_fails():
    text = "host,title\na.test,管理画面が、認証なしで公開されています。パスワードを設定してください。\n"
    assert decode_text(text.encode("cp932"), legacy=WINDOWS_WESTERN) == text


def test_unknown_legacy_encoding_is_skipped():
    assert decode_text("“Größe”".encode() + b"\xff", legacy="no-such-codec") == "“Größe”\ufffd"


@pytest.mark.parametrize("legacy", [None, WINDOWS_WESTERN])
def test_damaged_byte_leaves_the_rest_of_utf8_intact(legacy):
    assert decode_text("“Größe”".encode() + b"\xff", legacy=legacy) == "“Größe”\ufffd"


def test_strict_decoding_refuses_a_damaged_byte():
    with pytest.raises(UnicodeDecodeError):
        decode_text(b"caf\xe9", errors="strict")
