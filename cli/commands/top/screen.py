"""The screen of ``dep2p top``. Every text of a peer is a `Text`: a plain string would be read as Textual's markup."""

import asyncio
import contextlib
import time
from typing import ClassVar, Final

from msgspec.structs import replace
from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.screen import ModalScreen
from textual.types import AnimationLevel
from textual.widgets import DataTable, Footer, Input, Static, Tab, Tabs

from dep2p.cli.commands.top.actions import RowAction, actions_of
from dep2p.cli.commands.top.text import NUMBER_KINDS, cell_text, head_lines
from dep2p.client import Client
from dep2p.control.monitor import (
    AnyRow,
    BacklogRow,
    CaptureRow,
    MonitorColumn,
    MonitorQuery,
    MonitorTable,
    MonitorView,
    TableName,
    TopicRow,
)
from dep2p.errors import Dep2pError
from dep2p.errors.outside_text import one_line

TABS: Final[tuple[TableName, ...]] = (
    "members",
    "peers",
    "topics",
    "queues",
    "dead-letters",
    "outbox",
    "failed",
    "events",
    "log",
    "services",
    "sessions",
    "streams",
    "channels",
    "captures",
    "readers",
    "settings",
    "realms",
    "invites",
    "removals",
    "mqtt",
    "mqtt-subscriptions",
    "mqtt-sites",
    "health",
    "backlogs",
    "rooms",
)
_ATTENTION_LINES: Final = 4
_CELL_CHARS: Final = 120
_COLOURS: Final = {
    **dict.fromkeys(("up", "direct", "active", "attached", "connected", "mesh", "capturing", "up to date"), "green"),
    **dict.fromkeys(("relayed", "limited relay", "no consumer", "paused", "detached", "warning", "warn"), "yellow"),
    **dict.fromkeys(("failing", "readers failing", "channels paused"), "yellow"),
    **dict.fromkeys(("down", "failed", "expired", "error", "critical", "fail", "missed messages"), "red"),
}


class ConfirmScreen(ModalScreen[bool]):
    """Asks before an action. Only `y` agrees."""

    BINDINGS: ClassVar[list[BindingType]] = [
        ("y", "dismiss(True)", "Yes"),
        ("n,escape,enter,q", "dismiss(False)", "No"),
    ]

    def __init__(self, text: str) -> None:
        super().__init__()
        self._text = text

    def compose(self) -> ComposeResult:
        yield Static(Text.assemble((f"{one_line(self._text)}?", "bold"), "\n\ny: yes    n: no"))


class TopApp(App[None]):
    """Shows the views of one daemon, and goes on when the daemon is back after a restart."""

    TITLE: str | None = "dep2p top"
    ENABLE_COMMAND_PALETTE: ClassVar[bool] = False
    AUTO_FOCUS: ClassVar[str | None] = "DataTable"
    CSS: ClassVar[str] = """
    #head, #note { padding: 0 1; }
    #head { text-wrap: nowrap; text-overflow: ellipsis; margin-bottom: 1; }
    DataTable { height: 1fr; scrollbar-size: 1 1; }
    Input { display: none; }
    ConfirmScreen { align: center middle; }
    ConfirmScreen Static { width: 60; padding: 1 2; border: round $warning; background: $surface; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("q", "quit", "Quit"),
        Binding("ctrl+c", "quit", show=False, priority=True),
        Binding("tab", "turn(1)", "Table", priority=True),
        Binding("shift+tab", "turn(-1)", show=False, priority=True),
        *(Binding(str(number), f"choose('{name}')", show=False) for number, name in enumerate(TABS[:9], 1)),
        Binding("slash", "filter", "Filter"),
        Binding("s", "sort", "Sort"),
        Binding("S", "reverse", "Reverse"),
        Binding("space", "freeze", "Freeze"),
        Binding("right_square_bracket", "page(1)", show=False),
        Binding("left_square_bracket", "page(-1)", show=False),
        Binding("escape", "leave", show=False),
        Binding("p", "act('pause')", "Pause"),
        Binding("u", "act('resume')", "Resume"),
        Binding("r", "act('replay')", "Replay"),
        Binding("d", "act('disconnect')", "Disconnect"),
    ]

    def __init__(self, client: Client, wanted: MonitorQuery, *, interval_s: float, read_only: bool) -> None:
        super().__init__()
        self.animation_level: AnimationLevel = "none"  # each frame costs a round trip over ssh
        self.wanted: MonitorQuery = wanted
        self.shown: MonitorView | None = None
        self._client = client
        self._interval_s = interval_s
        self._read_only = read_only
        self._is_frozen = False
        self._outcome = Text()
        self._changed = asyncio.Event()
        self._head, self._note = Static(id="head"), Static(id="note")
        self._tabs = Tabs(*(Tab(name, id=name) for name in TABS), active=wanted.table)
        self._tabs.can_focus = False
        self._table: DataTable[Text] = DataTable(cursor_type="row", fixed_columns=1)
        self._input = Input(wanted.filter, placeholder="words to filter by", compact=True, max_length=256)

    def compose(self) -> ComposeResult:
        yield from (self._head, self._tabs, self._table, self._input, self._note, Footer(compact=True))

    def on_mount(self) -> None:
        self.run_worker(self._follow())

    async def _follow(self) -> None:
        while True:
            self._changed.clear()
            try:
                view = None if self._is_frozen else await self._client.admin.monitor(self.wanted)
                if view is not None and not self._changed.is_set():
                    self._draw(view)
            except Dep2pError as error:
                since = (
                    ""
                    if self.shown is None
                    else time.strftime("data from %H:%M:%S: ", time.localtime(self.shown.time_s))
                )
                self._note.update(Text(f"{since}{one_line(str(error))}; trying again", "bold red"))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._interval_s):
                    await self._changed.wait()

    def _want(self, query: MonitorQuery) -> None:
        self.wanted, self._is_frozen, self._outcome = query, False, Text()
        self._changed.set()

    @property
    def _page(self) -> MonitorTable | None:
        return None if self.shown is None else self.shown.table

    @property
    def selected(self) -> AnyRow | None:
        """The row under the cursor."""
        rows = () if self._page is None else self._page.rows
        return rows[self._table.cursor_row] if 0 <= self._table.cursor_row < len(rows) else None

    def _draw(self, view: MonitorView) -> None:
        before, page, table = self.selected, view.table, self._table
        assert page is not None
        is_same_table = self._page is not None and self._page.name == page.name
        self.shown = view
        lines = [Text.assemble((line[:10], "bold"), line[10:]) for line in head_lines(view)]
        shown = _ATTENTION_LINES - (len(view.attention) > _ATTENTION_LINES)
        lines += [
            Text.assemble((f"{each.level:10}", _COLOURS[each.level]), one_line(each.text))
            for each in view.attention[:shown]
        ]
        if len(view.attention) > shown:
            lines.append(Text(f"{'':10}and {len(view.attention) - shown} more: dep2p check", "dim"))
        self._head.update(Text("\n").join(lines))
        x, y = table.scroll_offset if is_same_table else (0, 0)
        cells = [[_cell(row, column) for column in page.columns] for row in page.rows]
        table.clear(columns=True)
        for index, column in enumerate(page.columns):
            title = column.title + {column.field: "↑", f"-{column.field}": "↓"}.get(page.sort, "")
            heading = Text(title, justify="right" if column.kind in NUMBER_KINDS else "left")
            table.add_column(heading, width=max([len(title), *(row[index].cell_len for row in cells)]))
        table.add_rows(cells)
        # The cursor stays on the same item, wherever sorting has moved it.
        keys = [row.key for row in page.rows]
        table.scroll_x, table.scroll_y = table.scroll_target_x, table.scroll_target_y = x, y
        table.move_cursor(row=keys.index(before.key) if before is not None and before.key in keys else 0, scroll=False)
        self._note.update(Text.assemble(_page_text(page, self.wanted), "  ", self._outcome))
        self.refresh_bindings()

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool:
        """Offer only the actions that the selected row has."""
        return action != "act" or parameters[0] in self._actions()

    def _actions(self) -> dict[str, RowAction]:
        return {} if self._read_only or self.selected is None else actions_of(self._client, self.selected)

    def on_data_table_row_highlighted(self) -> None:
        self.refresh_bindings()

    def on_data_table_row_selected(self) -> None:
        if isinstance(row := self.selected, BacklogRow | CaptureRow | TopicRow):
            table: TableName = "channels" if isinstance(row, BacklogRow) else "neighbours"
            if isinstance(row, CaptureRow):
                table = "readers"
            self._want(MonitorQuery(table=table, realm=row.realm, subject=row.name, limit=self.wanted.limit))

    def on_tabs_tab_activated(self) -> None:
        if self._tabs.active != self.wanted.table:
            self.action_leave()

    def on_input_changed(self, event: Input.Changed) -> None:
        if event.value != self.wanted.filter:
            self._want(replace(self.wanted, filter=event.value, offset=0))

    def on_input_submitted(self) -> None:
        self._input.display = False
        self._table.focus()

    def action_leave(self) -> None:
        """Show the whole table of the active tab."""
        self.on_input_submitted()
        self._want(
            MonitorQuery(table=next(name for name in TABS if name == self._tabs.active), limit=self.wanted.limit)
        )

    def action_choose(self, name: str) -> None:
        self._tabs.active = name

    def action_turn(self, step: int) -> None:
        (self._tabs.action_next_tab if step > 0 else self._tabs.action_previous_tab)()

    def action_filter(self) -> None:
        self._input.value, self._input.display = self.wanted.filter, True
        self._input.focus()

    def action_sort(self) -> None:
        if (page := self._page) is not None and page.name == self.wanted.table:
            fields, now = [column.field for column in page.columns], (self.wanted.sort or page.sort).removeprefix("-")
            column = page.columns[(fields.index(now) + 1) % len(fields) if now else 0]
            self._want(replace(self.wanted, sort=("-" if column.kind in NUMBER_KINDS else "") + column.field, offset=0))

    def action_reverse(self) -> None:
        if (
            (page := self._page) is not None
            and page.name == self.wanted.table
            and (sort := self.wanted.sort or page.sort)
        ):
            self._want(replace(self.wanted, sort=f"-{sort}".removeprefix("--"), offset=0))

    def action_page(self, step: int) -> None:
        if self._page is not None:
            self._want(replace(self.wanted, offset=max(0, self._page.offset + step * self.wanted.limit)))

    def action_freeze(self) -> None:
        self._is_frozen = not self._is_frozen
        self._note.update(Text("frozen: press space to resume" if self._is_frozen else "", "yellow"))
        self._changed.set()

    def action_act(self, verb: str) -> None:
        if (action := self._actions().get(verb)) is not None:
            self.run_worker(self._act(action))

    async def _act(self, action: RowAction) -> None:
        if not await self.push_screen_wait(ConfirmScreen(action.text)):
            return
        try:
            await action.call()
            outcome = Text(f"done: {one_line(action.text)}", "green")
        except Dep2pError as error:
            outcome = Text(f"failed: {one_line(str(error))}", "bold red")
        self._want(self.wanted)
        self._outcome = outcome


def _cell(row: AnyRow, column: MonitorColumn) -> Text:
    text = cell_text(row, column)[:_CELL_CHARS]
    style = _COLOURS.get(text, "") if column.kind == "state" else ""
    return Text(text, style, justify="right" if column.kind in NUMBER_KINDS else "left")


def _page_text(page: MonitorTable, query: MonitorQuery) -> str:
    text = f"{page.name}{f' of {query.subject}' if query.subject else ''}: {page.matching:,}"
    text += f" of {page.total:,} match '{query.filter}'" if query.filter else ""
    if len(page.rows) < page.matching:
        text += f", rows {page.offset + 1:,}-{page.offset + len(page.rows):,}; [ and ] turn the page"
    text += "; esc goes back" if query.subject or query.filter else ""
    return one_line(text + ("; enter opens one" if page.name in ("queues", "topics") and page.rows else ""))
