"""What 0.16.0 first stored: a batch with results, a durable name's rows, and the unread files of a folder.

- lab was killed with three of a batch's six jobs done, with an order that the name `books` has set aside, and with
  retained values, of which one is deleted.
- inbox has the folder `scans`, whose files nobody has read. Its mark is an extended attribute.
"""

from tests.compatibility.data_directories.daemons import until

FILES = {"a.txt": "first", "b.txt": "second", "grüße.txt": "third"}


def check(scene):
    scene.set_clock("lab", 30)
    lab = scene.start("lab")
    client, queues = lab.client, lab.client.queues.of("team")
    assert {each.topic: each.body for each in client.retained("prices.>")} == {
        "prices.tea": b"120",
        "prices.milk": b"80",
    }

    booked, ran = [], []

    @client.on_message("shop.>", durable="books")
    def book(order: int) -> None:
        booked.append(order)

    def square(number: int) -> int:
        ran.append(number)
        return number * number

    with queues.consumer("jobs", "workers", square):
        assert queues.queue("jobs").map(range(6), name="squares", result_type=int) == [0, 1, 4, 9, 16, 25]
    assert sorted(ran) == [3, 4, 5]

    with client.receive_files(scene.root / "inbox") as files:
        assert {each.name: each.read_text() for each in (next(files).path for _ in FILES)} == FILES
        assert client.send_file(lab.peer, scene.root / "scans").folder.sent_files == 0

    until(lambda: booked, "the order that was set aside", 120)
    assert booked == [1]
