"""A new token as a program holds it."""

from dep2p.control.rights import CreatedToken, TokenSummary


def test_logging_a_new_token_shows_its_name_and_not_its_secret():
    summary = TokenSummary(
        name="sensor", rights=(), created_at_s=0, expires_at_s=None, expired=False, used_at_s=None, open_calls=0
    )
    text = str(CreatedToken(token=summary, secret="s" * 32))
    assert "sensor" in text
    assert "s" * 32 not in text
