"""The setting that makes a node a leaf, in invites and realm files."""

import json

import pytest

from dep2p import Realm, RealmFileError


def test_an_invite_carries_the_setting_into_the_realm_file():
    joined = Realm.from_invite(Realm.generate("farm").invite(leaf=True)).realm
    assert joined.is_leaf
    assert Realm.from_file_bytes(joined.to_file_bytes()).is_leaf


def test_the_invites_of_a_leaf_and_the_files_of_others_do_not_mention_it():
    realm = Realm.generate("farm")
    assert Realm.from_invite(realm.invite(leaf=True)).realm.invite() == realm.invite()
    assert "leaf" not in json.loads(realm.to_file_bytes())


def test_a_realm_file_with_text_for_the_setting_is_refused():
    fields = json.loads(Realm.generate("farm").to_file_bytes()) | {"leaf": "no"}
    with pytest.raises(RealmFileError, match="leaf is neither"):
        Realm.from_file_bytes(json.dumps(fields).encode())
