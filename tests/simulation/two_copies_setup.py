"""What `test_two_copies.py` shares with other tests."""


def numbers_of(history, name, sender="s"):
    got = (each.message for each in history.events if (each.who, each.what) == (name, "got"))
    return [number for author, number in got if author == sender]
