"""A batch of jobs with their results (node).

Shows: QueueHandle.submit_many, QueueHandle.map, QueueHandle.delete_batch, JobBatch, JobOutcome, JobOutcome.index,
JobOutcome.result, JobOutcome.exception, BatchInfo, FailingJob
"""

import trio

from dep2p import RejectMessage
from dep2p.testing import open_nodes


async def count(text: str) -> int:
    if not text:
        raise RejectMessage("the text is empty")
    return len(text.split())


async def main() -> None:
    async with open_nodes(1) as (node,):
        texts = await node.queues.create("texts")
        async with texts.consumer("counters", count):
            print(await texts.map(["one", "two words"], result_type=int))  # [1, 2]

            async with texts.submit_many(["", "three short words"], result_type=int) as batch:
                async for job in batch:
                    print(job.index, "failed" if job.exception() else job.result())  # 0 failed | 1 3
                print(batch.failing)  # ()

            async with texts.submit_many(["for later"], name="nightly") as batch:
                await anext(batch)
                (listed,) = (await texts.info()).batches
                print(listed.name, listed.finished)  # nightly 1
                await texts.delete_batch("nightly")


trio.run(main)
