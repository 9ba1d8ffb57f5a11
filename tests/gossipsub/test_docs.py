"""The documents say what the code does: the parameters, and the vectors of the specification."""

from dataclasses import fields
from pathlib import Path

import pytest

from dep2p.gossipsub.params import GossipParams, go_defaults
from dep2p.gossipsub.scoring.params import ScoreThresholds, TopicScoreParams
from tests.gossipsub import codec_realm_setup as realm
from tests.gossipsub.batch_signing_setup import VECTOR_BATCH

ROOT = Path(__file__).resolve().parents[2]
PARAMS = (ROOT / "docs/reference/gossipsub-params.md").read_text()
SPEC = (ROOT / "docs/spec/pubsub.md").read_text()


def test_the_page_lists_the_parameters_in_which_go_differs() -> None:
    values = [
        (each.name, getattr(GossipParams(), each.name), getattr(go_defaults(), each.name))
        for each in fields(GossipParams)
    ]
    table = PARAMS.partition("| Parameter | Default | go |\n|---|---|---|\n")[2].partition("\n\n")[0]
    assert table.splitlines() == [f"| `{name}` | {ours} | {go} |" for name, ours, go in values if ours != go]


@pytest.mark.parametrize("kind", [TopicScoreParams, ScoreThresholds])
def test_each_score_parameter_is_in_the_reference(kind: type) -> None:
    for field in fields(kind):
        assert f"`{field.name}`" in PARAMS


def test_the_specification_holds_the_vectors_that_are_tested() -> None:
    text = "".join(SPEC.split())
    for vector in (realm.VECTOR_KEY, realm.VECTOR_MESSAGE, realm.VECTOR_ID, realm.VECTOR_CONTROL, VECTOR_BATCH):
        assert vector in text
