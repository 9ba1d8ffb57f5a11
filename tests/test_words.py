"""The source decides by codes. The words of a reason or an error of ours are only for people, and may change."""

import ast
import re
from collections import ChainMap
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
SOURCES = "dep2p", "protocols", "gossipsub", "cli", "spark_analytics"
ALLOWED = {
    "protocols/delivery/outcome_words.py": "the codec, which reads what releases up to 0.16.0 have sent and stored",
    **dict.fromkeys(
        (
            "dep2p/base/encoding/bodies.py",
            "dep2p/client/link/blocking_shell.py",
            "dep2p/spark/landing/job.py",
            "dep2p/storage/postgres/store.py",
            "dep2p/storage/redis/check.py",
            "dep2p/storage/sqlite/integrity.py",
            "spark_analytics/launch.py",
            "spark_analytics/runtime/errors.py",
        ),
        "the words are a library's or a server's, and a text of ours has them too",
    ),
    **dict.fromkeys(
        ("dep2p/base/arguments.py", "dep2p/host/connections/loss_text.py", "protocols/queues/wire/admin.py"),
        "it only rewords an error for people",
    ),
    "cli/framework/errors.py": "it only rewords an error for people",
    "spark_analytics/metrics/summary.py": "it only chooses a sentence of the report",
    "dep2p/control/errors.py": "the fixed values of a problem's `cause` are codes of the control API",
    "dep2p/daemon/lifecycle.py": "a client's confirmation has one fixed text as the code of a refused call",
    "dep2p/node/realm/ledger/standing.py": "a signed removal has one fixed text as the code of a replacement",
    "protocols/queues/aging/withheld.py": "a job's stored failures have fixed texts as the codes of the broker's own",
    "protocols/queues/failure_history.py": "a job's stored failures have fixed texts as the codes of the broker's own",
    "spark_analytics/findings/why.py": "stored traces name a forwarder after a fixed prefix",
    "spark_analytics/table/views.py": "stored traces name a forwarder after a fixed prefix",
}
"""The files that may read such words, each with the reason. Add none that decides something."""

_SUBJECT = re.compile(r"reason|error|exc\b|detail|text|why|problem|cause|refusal|failure", re.IGNORECASE)
_METHODS = {"startswith", "endswith", "removeprefix", "removesuffix", "partition", "rpartition", "split", "find"}
_SEARCHES = {"search", "match", "fullmatch"}
_OPERATOR = re.compile(rf" [=!]= | in |\.({'|'.join(_METHODS | _SEARCHES)})\(")
_CONSTANT = re.compile(r"^(\w+): Final\S* = (.*(?:\n[ )\]}].*)*)", re.MULTILINE)
_PROSE = re.compile(r'""".*?"""|  # [^\n]*', re.DOTALL)
_WORDS = re.compile(r"[a-z_\]]+ [a-z]+(?: [a-z]+)*|[a-z]{4,}: ")


def _nodes_at(node, lines):
    """Yield the nodes that span one of these lines. To walk all nodes of the source would take half a minute."""
    for each in ast.iter_child_nodes(node):
        if not hasattr(each, "lineno") or not lines.isdisjoint(range(each.lineno, each.end_lineno + 1)):
            yield each
            yield from _nodes_at(each, lines)


def _matches(text):
    """Yield each comparison and search, with the text that it looks at, and what it looks for."""
    lines = {at for at, line in enumerate(text.split("\n"), 1) if _OPERATOR.search(line) and _SUBJECT.search(line)}
    for node in _nodes_at(ast.parse(text), lines) if lines else ():
        match node:
            case ast.Compare(left, [ast.Eq() | ast.NotEq() | ast.In() | ast.NotIn()], [right]):
                yield node, left, right
                yield node, right, left
            case ast.Call(ast.Attribute(subject, name), [wanted, *_]) if name in _METHODS:
                yield node, subject, wanted
            case ast.Call(ast.Attribute(ast.Name("re"), name), [wanted, subject, *_]) if name in _SEARCHES:
                yield node, subject, wanted
            case ast.Call(ast.Attribute(wanted, name), [subject, *_]) if name in _SEARCHES:
                yield node, subject, wanted


def _texts(node):
    return [each.value for each in ast.walk(node) if isinstance(each, ast.Constant) and isinstance(each.value, str)]


def word_matches(sources):
    """Return where a reason or an error is searched for words that the same sources write."""
    code = {name: _PROSE.sub("", text) for name, text in sources.items()}
    own = {name: dict(_CONSTANT.findall(text)) for name, text in code.items()}
    constants, everything = ChainMap(*own.values()), "\n".join(code.values())
    found = set()
    for name, text in sources.items():
        for node, subject, wanted in _matches(text):
            if not _SUBJECT.search(ast.unparse(subject)):
                continue
            sought = [(each, False) for each in _texts(wanted)]
            for used in (each.id for each in ast.walk(wanted) if isinstance(each, ast.Name) and each.id.isupper()):
                if value := own[name].get(used) or constants.get(used):  # a public constant is written elsewhere
                    sought += [(each, not used.startswith("_")) for each in re.findall("[\"'](.*?)[\"']", value)]
            for each, is_written in sought:
                if any(is_written or everything.count(words) > 1 for words in _WORDS.findall(each)):
                    found.add(f"{name}:{node.lineno}: {ast.unparse(node)}")
    return sorted(found)


def test_no_source_matches_the_words_of_a_reason_or_an_error_of_ours():
    paths = (path for folder in SOURCES for path in (ROOT / folder).rglob("*.py"))
    found = word_matches({path.relative_to(ROOT).as_posix(): path.read_text() for path in paths})
    assert [each for each in found if each.partition(":")[0] not in ALLOWED] == [], "give it a code"


@pytest.mark.parametrize(
    ("code", "is_found"),
    [
        ("receipt.reason.endswith(ENDED)", True),
        ("receipt.reason == f'rejected: {ENDED}'", True),
        ("receipt.reason == GONE.text", True),
        ("'is full' in str(error)", True),
        ("str(error).startswith(('the queue', 'other'))", True),
        ("re.search('queue is (full|empty)', error.detail)", True),
        ("'database is locked' in str(error)", False),  # a library's words
        ("receipt.code is Code.ENDED", False),
    ],
)
def test_the_search_finds_each_way_to_match_words(code, is_found):
    writer = "ENDED: Final = 'it has ended'\nGONE: Final = Outcome(1, 'it has gone')\nraise Full('the queue is full')"
    assert bool(word_matches({"writer": writer, "reader": code})) == is_found
