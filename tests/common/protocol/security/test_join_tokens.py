"""The text of a join token."""

from __future__ import annotations

import pytest

from holdfast_common.protocol.errors import InvalidArgument
from holdfast_common.protocol.security.join_tokens import JoinToken, new_join_token, parse_join_token

TOKEN = JoinToken("0123456789abcdef", "00112233aabb", "_-" + "S" * 41)


@pytest.mark.parametrize("pasted", ["{}", " {}\r\n", '"{}"', "'{}'\n"])
def test_token_is_parsed_as_people_paste_it(pasted):
    for token in (TOKEN, new_join_token(TOKEN.cluster)):
        assert parse_join_token(pasted.format(token.text)) == token
        assert token.secret not in repr(token)


@pytest.mark.parametrize(
    ("text", "got"),
    [
        (" ", "an empty string"),
        (TOKEN.text[:-1], "an incomplete or altered one"),
        (TOKEN.text + "S", "an incomplete or altered one"),
        (f"hf_abcdefghijkl_{TOKEN.secret}", "an API key"),
        (TOKEN.secret, "other text"),
    ],
)
def test_error_names_the_flaw_but_not_the_input(text, got):
    with pytest.raises(InvalidArgument, match=f"^--file must have the form hfj_CLUSTER_ID_SECRET, got {got}:") as error:
        parse_join_token(text, "--file")
    assert "SSS" not in str(error.value)
