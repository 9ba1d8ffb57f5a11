"""The frame of a page: its style, its grid of plots, its tables. Needs no library."""

from collections.abc import Iterable, Sequence
from typing import Final

from dep2p.spark_analytics.report.svg import escape, shown_of

_STYLE: Final = """
:root{--ink:#1c2430;--soft:#5a6675;--line:#dfe4ea;--paper:#fff;--card:#f7f9fb;--bad:#b3261e;--look:#a86200;--note:#3d6b8f}
@media screen and (prefers-color-scheme:dark){:root{--ink:#e6e9ee;--soft:#9aa6b4;--line:#333c48;--paper:#14181e;
--card:#1c222a;--bad:#ff8a80;--look:#ffc266;--note:#8fc1e8}}
*{box-sizing:border-box}body{font:15px/1.5 system-ui,sans-serif;color:var(--ink);background:var(--paper);margin:0 auto;
max-width:1240px;padding:24px}h1{font-size:24px;margin:0}h2{font-size:18px;margin:36px 0 10px}
h3{font-size:15px;margin:0 0 2px}details{margin:8px 0}
summary{cursor:pointer;color:var(--soft)}.sub{color:var(--soft);margin:2px 0 18px}
.tiles{display:grid;grid-template-columns:repeat(auto-fit,minmax(130px,1fr));gap:10px}
.tile{background:var(--card);border:1px solid var(--line);border-radius:8px;padding:10px 12px}
.tile b{display:block;font-size:21px;font-weight:600}.tile span{color:var(--soft);font-size:13px}
.grid2{display:grid;grid-template-columns:repeat(auto-fill,minmax(min(500px,100%),1fr));gap:16px}
figure{margin:0;min-width:0;background:var(--card);border:1px solid var(--line);border-radius:8px;padding:12px}
figure p.why{color:var(--soft);font-size:13px;margin:0 0 6px}svg{width:100%;height:auto;display:block}
table{border-collapse:collapse;width:100%;font-size:13.5px}th,td{text-align:left;padding:5px 9px;
border-bottom:1px solid var(--line);vertical-align:top}th{color:var(--soft);font-weight:600}
td.n,th.n{text-align:right;font-variant-numeric:tabular-nums;white-space:nowrap}.wide{overflow-x:auto}
.bad{color:var(--bad);font-weight:600}.look{color:var(--look);font-weight:600}.note{color:var(--note)}
code{font-size:12.5px;color:var(--soft);overflow-wrap:anywhere}
.legend{margin:0 0 2px;font-size:12.5px;color:var(--soft)}.legend span{margin-right:12px;white-space:nowrap}
.legend i{display:inline-block;width:10px;height:10px;border-radius:2px;margin-right:5px}
.answer{font-size:17px;margin:0 0 14px;padding:10px 14px;background:var(--card);border-left:4px solid #2a9d6f}
.answer.is-bad{border-color:var(--bad)}.answer.is-look{border-color:var(--look)}
.answer.is-past{border-color:var(--note)}
svg .grid{stroke:var(--line);stroke-width:1}svg .axis,svg .frame{stroke:var(--soft);fill:none}
svg text{fill:var(--soft);font:11px system-ui,sans-serif}svg .label{font-size:12px}svg .small{font-size:10px}
svg .mark{stroke:var(--bad);stroke-dasharray:3 3}footer{margin-top:40px;color:var(--soft);font-size:13px}
h1,h2,p{overflow-wrap:anywhere}a{color:var(--note)}nav{margin:14px 0 0}
nav a,.links a,.legend span{display:inline-block;margin-right:12px}.findings td:nth-child(2){white-space:nowrap}
.findings td:nth-child(4){white-space:nowrap}.findings td:nth-child(5){width:22%}
svg .row{fill:transparent}svg .row:hover{stroke:var(--ink)}
figure:has(svg.tall){grid-row:span 2}
.detail{display:none}.detail:target{display:block;min-height:100vh}
@media(min-width:1900px){body{max-width:1840px}}
@media(max-width:600px){body{padding:12px}figure{padding:8px}svg text,svg .label{font-size:13px}
.findings tr{display:block;padding:6px 0;border-bottom:1px solid var(--line)}
.findings td{display:inline;border:0;padding:0 6px 0 0}.findings tr:first-child,.findings td:nth-child(5){display:none}}
@media print{body{padding:0;font-size:12px;print-color-adjust:exact}nav,#pages,.links{display:none}
.grid2{grid-template-columns:1fr 1fr}figure,tr{break-inside:avoid}h2,h3{break-after:avoid}
table,code{font-size:9px}th,td{padding:3px}td.n,th.n{white-space:normal}td:first-child{overflow-wrap:anywhere}
.findings td:first-child{white-space:nowrap}}
"""


def document(title: str, body: str, refresh_s: float | None = None) -> str:
    """Return a whole HTML text, which a browser loads again after ``refresh_s`` seconds."""
    refresh = "" if refresh_s is None else f"<meta http-equiv=refresh content={max(1, round(refresh_s))}>"
    return (
        "<!doctype html><html lang=en><head><meta charset=utf-8>"
        '<meta name=viewport content="width=device-width,initial-scale=1">'
        f"{refresh}<title>{escape(title)}</title><style>{_STYLE}</style></head><body>{body}</body></html>"
    )


def grid(items: Iterable[tuple[str, str, str]]) -> str:
    """Return cards of (name, caption, HTML). A card without HTML is left out, and no cards are ""."""
    cards = "".join(
        f"<figure><h3>{escape(name)}</h3><p class=why>{escape(why)}</p>{content}</figure>"
        for name, why, content in items
        if content
    )
    return cards and f"<div class=grid2>{cards}</div>"


def html_table(name: str, headings: Sequence[str], rows: Sequence[Sequence[object]], there: int = 0) -> str:
    """Return a table with a heading. ``there``: the count of all rows, when only some are given."""
    if not rows:
        return ""
    name += shown_of(len(rows), there)
    head = "".join(f"<th{' class=n' if n else ''}>{escape(heading)}" for n, heading in enumerate(headings))
    lines = "".join(
        "<tr>"
        + "".join(
            f"<td{' class=n' if n else ''}>{escape(value if value is not None else '–')}" for n, value in enumerate(row)
        )
        for row in rows
    )
    return f"<h3>{escape(name)}</h3><div class=wide><table><tr>{head}</tr>{lines}</table></div><br>"
