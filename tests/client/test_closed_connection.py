"""The error of a closed connection keeps both of its classes, and its code, on the way to a program."""

import pickle

import pytest

from dep2p import NotMemberError, StreamClosedError
from dep2p.cli.framework.errors import describe
from dep2p.control.errors import error_from_problem
from dep2p.daemon.problems import problem_of
from dep2p.errors.closed_connection import connection_lost
from dep2p.errors.own_removal import not_member, own_removal

LOST = connection_lost("the connection to ann was closed")


@pytest.mark.parametrize("error", [error_from_problem(problem_of(LOST)), pickle.loads(pickle.dumps(LOST))])
def test_a_program_catches_it_under_either_name(error):
    assert isinstance(error, NotMemberError) and isinstance(error, StreamClosedError) and str(error) == str(LOST)


def test_a_refused_member_is_no_closed_connection():
    assert type(error_from_problem(problem_of(NotMemberError("no")))) is NotMemberError


def test_no_word_of_it_doubts_the_membership():
    report = describe(LOST)
    assert report.exit_code == describe(NotMemberError("no")).exit_code
    for problem in (problem_of(LOST), report.problem()):
        assert problem["code"] == "D4002" and "member" not in str(problem)
    assert "member" not in report.text()


@pytest.mark.parametrize("error", [NotMemberError("no"), not_member("no", is_removal=True), own_removal("no")])
def test_a_removal_is_told_by_a_field(error):
    for arrived in (error_from_problem(problem_of(error)), pickle.loads(pickle.dumps(error))):
        assert (type(arrived), arrived.is_removal) == (type(error), error.is_removal)


def test_a_removal_is_known_by_its_field_and_never_by_its_words():
    problem = problem_of(NotMemberError("ann was removed from the realm 'team'"))
    assert not error_from_problem(problem).is_removal
    del problem["is_removal"]
    assert not error_from_problem(problem).is_removal


def test_a_command_reports_the_removal_of_its_own_node():
    assert "a new invite" in describe(own_removal("this node was removed from the realm")).text()
