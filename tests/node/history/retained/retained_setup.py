"""What `test_retained.py` shares with other tests."""


def service(node):
    return node.services(None).retained


def table_of(node):
    return service(node)._kept[0].table


def kept(node):
    return {each.topic: each.body for each in service(node).current(">")}


async def read(node, topic=">"):
    return {each.topic: each.body for each in await node.retained(topic)}
