"""Draws the picture of the README from a folder of heats, as SVG.

    chart.py FOLDER >docs/race.svg
"""

import sys
from pathlib import Path

from contestants import CONTESTANTS
from report import read_tables, row

# The races by the title of their table. Races and routers without a heat are left out.
RACES = {
    "coding at load 1, long: steady": "Coding agents with long prompts, one router",
    "mixed at load 1, steady: steady": "Conversations, chats and long documents, one router",
    "conversation at load 1, replicas: steady": "Conversation trace",
    "agents at load 1, replicas: steady": "Agents",
    "agents at load 1, crash: after kill -9": "Agents, after kill -9 of all routers",
}
# The color and the contestants of each bar, which shows the contestant with the lowest mean.
ROUTERS = {
    "prefixd, shortest first": ("#1f6feb", ["prefixd-scheduling"]),
    "prefixd": ("#54aeff", ["prefixd-proxy"]),
    "Dynamo": ("#8c959f", [name for name in CONTESTANTS if name.startswith("dynamo")]),
    "SMG": ("#8c959f", [name for name in CONTESTANTS if name.startswith("smg")]),
}
COLUMNS = {"TTFT mean": "mean time to the first token, ms", "CPU ms/request": "CPU time of the routers, ms a request"}
LEFT, COLUMN_WIDTH, BAR_WIDTH, LINE = 175, 320, 250, 22


def text(x, y, content, style=""):
    return f'<text x="{x:.0f}" y="{y}" {style}>{content}</text>'


def best_rows(runs):
    best = {}
    for label, (_, names) in ROUTERS.items():
        if rows := [row(runs[name]) for name in names if name in runs]:
            best[label] = min(rows, key=lambda columns: columns["TTFT mean"])
    return best


def draw(tables):
    parts = [text(LEFT + at * COLUMN_WIDTH, 24, title, 'fill="#59636e"') for at, title in enumerate(COLUMNS.values())]
    y = 24
    for race, title in RACES.items():
        rows = best_rows(tables[race])
        if not rows:
            print(f"no heats of {race}", file=sys.stderr)
            continue
        y += LINE + 8
        parts.append(text(12, y, title, 'font-weight="600"'))
        for label in rows:
            color, _ = ROUTERS[label]
            y += LINE
            parts.append(text(24, y, label))
            # A phase with a restart has no CPU time.
            for at, column in enumerate(column for column in COLUMNS if column in rows[label]):
                x, value = LEFT + at * COLUMN_WIDTH, rows[label][column]
                width = BAR_WIDTH * float(value) / max(float(other[column]) for other in rows.values())
                parts.append(f'<rect x="{x}" y="{y - 12}" width="{width:.0f}" height="15" rx="2" fill="{color}"/>')
                parts.append(text(x + width + 6, y, value))
    size = f'width="{LEFT + len(COLUMNS) * COLUMN_WIDTH}" height="{y + 16}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13" fill="#1f2328">'
    return "\n".join([head, f'<rect {size} fill="#fff"/>', *parts, "</svg>"])


if __name__ == "__main__":
    print(draw(read_tables(Path(sys.argv[1]))))
