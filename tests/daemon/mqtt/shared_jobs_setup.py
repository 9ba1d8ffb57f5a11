"""What `test_shared_jobs.py` shares with other tests."""

JOBS = [b"%d" % each for each in range(400)]
SHARE = "$share/g/jobs"


async def publish_natively(node, jobs):
    for each in jobs:
        await node.publish_reliably("jobs", each)
