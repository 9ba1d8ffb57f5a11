"""The commands and programs of many-sites.md run as written. Ann's daemon is the office, and Bob's the shop."""

import sqlite3
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.cli.real_daemons_setup import DEP2P, wait_for
from tests.docs.howto.fragments import fragments_of
from tests.docs.howto.pages import HowtoReader
from tests.docs.howto.walks_setup import at, empty_folder, office, people
from tests.examples.programs import EXAMPLES, Program
from tests.forks.popen import ForkedPopen

__all__ = ["empty_folder", "office", "people"]


def test_the_page_shows_the_whole_examples():
    examples = [(EXAMPLES / f"sites/{name}.py").read_text() for name in ("office", "till")]
    assert fragments_of("many-sites") == [each.partition('"""\n\n')[2] for each in examples]


def sales():
    with closing(sqlite3.connect("sales.db")) as db:
        has_table = db.execute("select 1 from sqlite_schema").fetchone()
        return db.execute("select shop, item, cents from sales order by id").fetchall() if has_table else []


@pytest.mark.real
@pytest.mark.timeout(400)
def test_an_office_and_a_shop_do_all_that_the_page_shows(office):
    files = {"prices.csv": "tea,120\njam,300\n", "dist/app.py": "print(1)\n", "shop.dump": "monday's data"}
    Path("dist").mkdir()
    for name, text in files.items():
        Path(name).write_text(text)
    folders = {name: str(Path(name).absolute()) for name in ("./release", "./backups")}
    page, shop = HowtoReader("many-sites", office.cli, folders), at(office.bob)
    page.run("realm join", "-", *shop, stdin=page.run("realm invite").out)
    office.meet(office.bob, "chain")
    page.run("queue create")
    with ExitStack() as stack:

        def service(*words):
            child = stack.enter_context(ForkedPopen([*DEP2P, *words], stderr=subprocess.PIPE))
            stack.callback(child.terminate)
            return child

        till = stack.enter_context(closing(Program(office.bob, "sites/till", "leeds")))
        till.type("cake\ntea")
        wait_for("a sale", lambda: till.said("sold ") or till.process.poll() is not None)
        assert till.lines == ["no price for cake\n", "sold tea for 120\n"], till.errors
        database = stack.enter_context(closing(Program(office.ann, "sites/office")))
        till.type("jam")
        wait_for("both sales", lambda: sales() == [("leeds", "tea", 120), ("leeds", "jam", 300)])

        page.run("send leeds")
        wait_for("the command", lambda: till.said("command: ") == ["close till 2"])

        service(*page.take("folder follow"), *shop)
        page.run("folder share")
        assert Path("release/current/app.py").read_text() == files["dist/app.py"]

        assert service(*page.take("stream receive")).stderr.readline().startswith(b"waiting for files")
        page.run("stream send", *shop)
        assert Path("backups", office.bob.peer_id, "shop.dump").read_text() == files["shop.dump"]
        page.run("backup")
        office.do("verify monday.tar")

        assert "leeds" in page.run("realm members").out
        page.run("check")
        assert "leeds" in page.run("folder status").out
        assert "database" in page.run("queue info").out
        page.finish()
        assert database.end() == 0, database.errors
