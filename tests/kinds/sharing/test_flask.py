"""The handlers of a blocking client in a Flask command: a context and a database session for each job."""

import threading
from contextlib import closing
from types import SimpleNamespace

import flask
import pytest
from sqlalchemy import create_engine, orm, select

from dep2p import add_handler_hook
from dep2p.testing import MemoryRealm

pytestmark = pytest.mark.threads
WAIT_S = 60


class Base(orm.DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoices"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    lines: orm.Mapped[int] = orm.mapped_column(default=0)


@pytest.fixture
def app():
    return flask.Flask("shop")


@pytest.fixture
def session(app, tmp_path):
    """Scoped and removed as Flask-SQLAlchemy does it."""
    Base.metadata.create_all(engine := create_engine(f"sqlite:///{tmp_path}/shop.db"))
    scoped = orm.scoped_session(orm.sessionmaker(engine), lambda: id(flask.globals.app_ctx._get_current_object()))
    app.teardown_appcontext(lambda _error: scoped.remove())
    app.extensions["sqlalchemy"] = SimpleNamespace(session=scoped)
    yield scoped
    engine.dispose()


def run_jobs(handler, count, *, overlap, meanwhile=lambda: None):
    """Run the jobs 1 to ``count``, all at once or one by one. Return the jobs that have run."""
    together, done, runs = threading.Barrier(count if overlap else 1), threading.Semaphore(0), []

    def handle(job: int) -> None:
        runs.append(job)
        together.wait(WAIT_S)
        handler(job)
        done.release()

    with closing(MemoryRealm()) as realm:
        jobs = realm.sync_client().queues.create("jobs")
        jobs.publish_many(list(range(1, count + 1)))
        with jobs.consumer("workers", handle, concurrency=together.parties):
            meanwhile()
            assert all(done.acquire(timeout=WAIT_S) for _ in range(count))
        with jobs.consume("workers", count=1) as left:  # a failed job would come before this one, or be waiting
            jobs.publish(0)
            job = next(left)
            assert int(job.body) == 0
            job.finish()
    return sorted(runs)


EXTRA_SESSION = "an extra database session"


@pytest.mark.parametrize("way", ["hook", "block"])
def test_with_a_context_for_each_job_only_commits_are_stored_and_nothing_warns(app, session, warned, request, way):
    def store(job):
        assert "tenant" not in flask.g
        session.add(Invoice(id=job))
        together.wait(WAIT_S)
        if job % 2 == 0:
            session.commit()

    def store_in_a_block(job):
        with app.app_context():
            store(job)

    together = threading.Barrier(4)
    if way == "hook":
        request.addfinalizer(add_handler_hook(lambda call: app.app_context(), only="blocking"))
    with app.app_context():
        flask.g.tenant = "north"
        run_jobs(store if way == "hook" else store_in_a_block, 4, overlap=True)
        session.commit()
    assert stored(app, session) == [2, 4] and not warned("")


def test_with_the_hook_a_failed_job_leaves_no_row_to_the_next_commit(app, session, request):
    def store(job: int) -> None:
        session.add(Invoice(id=job))
        if job == 1:
            raise KeyError
        session.commit()
        committed.set()

    committed = threading.Event()
    request.addfinalizer(add_handler_hook(lambda call: app.app_context(), only="blocking"))
    with app.app_context(), closing(MemoryRealm()) as realm:
        jobs = realm.sync_client().queues.create("jobs")
        jobs.publish_many([1, 2])
        with jobs.consumer("workers", store, concurrency=1):
            assert committed.wait(WAIT_S)
    assert stored(app, session) == [2]


def stored(app, session):
    with app.app_context():
        return session.scalars(select(Invoice.id)).all()


def test_a_handler_does_not_inherit_the_commands_context(app, session):
    def store(job):
        with pytest.raises(RuntimeError, match="outside of application context"):
            session.add(Invoice(id=job))

    with app.app_context():
        assert run_jobs(store, 2, overlap=False) == [1, 2]
