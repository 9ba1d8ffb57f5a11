"""Rights: their text, their wire form, and the names that they match."""

import itertools

import pytest

from dep2p.base.topic_patterns import PatternSet
from dep2p.errors import AccessDeniedError, ErrorCode, ProtocolError, error_from_wire
from dep2p.protocols.rights.right_set import ALL_RIGHTS, NO_RIGHTS, RightKind, RightSet
from dep2p.protocols.rights.roles import Role

NAMES = [".".join(each) for size in (1, 2, 3, 4) for each in itertools.product("abc", repeat=size)]
PATTERNS = [
    ".".join((*head, last)) for size in (0, 1, 2) for head in itertools.product("ab*", repeat=size) for last in "ab*>"
]


def matched(pattern: str) -> set[str]:
    subscriptions = PatternSet[bool]()
    subscriptions.add(tuple(pattern.split(".")), True)
    return {name for name in NAMES if subscriptions.match(name)}


def test_a_right_matches_as_a_subscription_does_and_allows_only_patterns_that_it_includes() -> None:
    names = {pattern: matched(pattern) for pattern in PATTERNS}
    for pattern in PATTERNS:
        rights = RightSet.parse(f"subscribe:{pattern}")
        assert {name for name in NAMES if rights.allows(RightKind.SUBSCRIBE, name)} == names[pattern]
        assert not any(rights.allows(RightKind.PUBLISH, name) for name in NAMES)
        for other in PATTERNS:
            assert rights.allows(RightKind.SUBSCRIBE, other) == (names[other] <= names[pattern]), (pattern, other)


def test_equal_rights_have_one_text_and_one_wire_form() -> None:
    rights = RightSet.parse(["subscribe:>, publish:a.*", "subscribe", "request:a:>"])
    assert rights.to_wire() == ["publish:a.*", "request:a:>", "subscribe"]
    assert RightSet.from_wire(rights.to_wire()) == RightSet.parse(str(rights)) == rights


@pytest.mark.parametrize(
    "value",
    [
        None,
        "publish",
        [1],
        ["serve", "publish"],
        ["serve", "serve"],
        ["serve:>"],
        ["serve:"],
        ["a b"],
        ["\ud800"],
        [""],
    ],
    ids=ascii,
)
def test_another_wire_form_is_refused(value: object) -> None:
    with pytest.raises(ProtocolError):
        RightSet.from_wire(value)


def test_a_right_of_a_later_version_is_kept_and_allows_nothing() -> None:
    rights = RightSet.from_wire(["teleport"])
    assert rights.to_wire() == ["teleport"]
    assert not any(rights.allows_some(kind) for kind in RightKind)


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("pubish:a", "did you mean publish"),
        ("publish:orders*", "whole token"),
        ("publish:>.a", "last token"),
        ("observe:a", "no pattern"),
        (" ".join(f"serve:{number}" for number in range(65)), "limit of 64"),
        ("serve:" + "a" * 2_048, "2048 bytes"),
    ],
    ids=lambda text: text[:20],
)
def test_a_mistake_of_a_person_is_explained(text: str, advice: str) -> None:
    with pytest.raises(ValueError, match=advice):
        RightSet.parse(text)


def test_a_denial_names_the_right_also_after_the_wire() -> None:
    ALL_RIGHTS.require(RightKind.REQUEST, "greet", holder="the caller")
    with pytest.raises(AccessDeniedError) as caught:
        NO_RIGHTS.require(RightKind.REQUEST, "greet", holder="the caller")
    arrived = error_from_wire(ErrorCode.DENIED, str(caught.value))
    assert isinstance(arrived, AccessDeniedError)
    assert arrived.right == "request:greet"


def test_relays_and_queue_hosts_are_in_no_audience() -> None:
    assert Role.RELAY.audiences == Role.parse("queue-host").audiences == ()
    assert Role.MEMBER.audiences == (Role.READER, Role.MEMBER)


def test_the_certificate_of_a_full_member_keeps_its_form_and_allows_tracing() -> None:
    of_0_2_0 = [
        "metrics", "observe", "publish", "queue-administer", "queue-consume", "queue-host", "queue-publish", "request",
        "serve", "session", "stream", "subscribe",
    ]  # fmt: skip
    assert ALL_RIGHTS.to_wire() == of_0_2_0
    assert RightSet.from_wire(of_0_2_0).allows(RightKind.TRACE)
    assert not RightSet.from_wire(of_0_2_0[1:]).allows(RightKind.TRACE)
