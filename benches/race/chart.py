"""Draws the picture of the README from a folder of heats, as SVG.

    chart.py FOLDER >docs/race.svg
"""

import sys
from pathlib import Path

from report import read_tables, row

# The races by the title of their table, and the contestants with their colors.
RACES = {
    "conversation at load 1, replicas: steady": "Conversation trace",
    "agents at load 1, replicas: steady": "Agents",
    "agents at load 1, crash: after kill -9": "Agents, after kill -9 of all routers",
}
ROUTERS = {"prefixd-proxy": ("prefixd", "#1f6feb"), "dynamo-tuned": ("Dynamo", "#8c959f"), "smg-tuned": ("SMG", "#8c959f")}
COLUMNS = {"TTFT mean": "mean time to the first token, ms", "CPU ms/request": "CPU time of the routers, ms a request"}
LEFT, COLUMN_WIDTH, BAR_WIDTH, LINE = 90, 320, 250, 22


def text(x, y, content, style=""):
    return f'<text x="{x:.0f}" y="{y}" {style}>{content}</text>'


def draw(tables):
    parts = [text(LEFT + at * COLUMN_WIDTH, 24, title, 'fill="#59636e"') for at, title in enumerate(COLUMNS.values())]
    y = 24
    for race, title in RACES.items():
        y += LINE + 8
        parts.append(text(12, y, title, 'font-weight="600"'))
        rows = {name: row(tables[race][name]) for name in ROUTERS}
        for name, (label, color) in ROUTERS.items():
            y += LINE
            parts.append(text(24, y, label))
            # A phase with a restart has no CPU time.
            for at, column in enumerate(column for column in COLUMNS if column in rows[name]):
                x, value = LEFT + at * COLUMN_WIDTH, rows[name][column]
                width = BAR_WIDTH * float(value) / max(float(other[column]) for other in rows.values())
                parts.append(f'<rect x="{x}" y="{y - 12}" width="{width:.0f}" height="15" rx="2" fill="{color}"/>')
                parts.append(text(x + width + 6, y, value))
    size = f'width="{LEFT + len(COLUMNS) * COLUMN_WIDTH}" height="{y + 16}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13" fill="#1f2328">'
    return "\n".join([head, f'<rect {size} fill="#fff"/>', *parts, "</svg>"])


if __name__ == "__main__":
    print(draw(read_tables(Path(sys.argv[1]))))
