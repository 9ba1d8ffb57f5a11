"""What `test_limits.py` shares with other tests."""

from dep2p.protocols.rights.right_set import RightSet


async def issue(site, name, rights):
    return (await site.tokens.create(name, RightSet.parse(rights)))[1]
