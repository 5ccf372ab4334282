"""Draws the picture of the benchmarks from the table of the races, as SVG.

    chart.py benches/race/README.md >docs/images/race.svg
"""

import sys
from pathlib import Path

# The color of each router. Other rows are left out.
ROUTERS = {"prefixd": "#1f6feb", "Dynamo, tuned": "#8c959f", "SMG, tuned": "#8c959f", "round-robin": "#d4a72c"}
COLUMNS = {
    "within targets": "requests within targets",
    "TTFT mean": "first token, ms",
    "end to end": "end to end, ms",
}
LABELS, LEFT, COLUMN_WIDTH, BAR_WIDTH, LINE = 160, 270, 200, 135, 16


def text(x, y, content, style=""):
    return f'<text x="{x:.0f}" y="{y}" {style}>{content}</text>'


def number(cell):
    return float(cell.rstrip("%").replace(",", ""))


def read_tables(page):
    """The cells of the page's first table of results, by workload, router and column."""
    table = next(part for part in page.read_text().split("\n\n") if part.startswith("| workload | router |"))
    header, _, *lines = [[cell.strip(" `") for cell in line.split("|")[1:-1]] for line in table.splitlines()]
    tables = {}
    for line in lines:
        if line[0]:
            rows = tables[line[0]] = {}
        rows[line[1]] = dict(zip(header, line))
    return tables


def draw(tables):
    parts = [text(LEFT + at * COLUMN_WIDTH, 24, title, 'fill="#59636e"') for at, title in enumerate(COLUMNS.values())]
    y = 24
    for race, runs in sorted(tables.items()):
        rows = {name: runs[name] for name in ROUTERS if name in runs}
        y += LINE // 2
        parts.append(text(12, y + LINE, race, 'font-weight="600"'))
        for label, cells in rows.items():
            color = ROUTERS[label]
            y += LINE
            parts.append(text(LABELS, y, label))
            for at, column in enumerate(COLUMNS):
                x = LEFT + at * COLUMN_WIDTH
                width = BAR_WIDTH * number(cells[column]) / max(number(other[column]) for other in rows.values())
                parts.append(f'<rect x="{x}" y="{y - 10}" width="{width:.0f}" height="12" rx="2" fill="{color}"/>')
                parts.append(text(x + width + 6, y, cells[column]))
    size = f'width="{LEFT + len(COLUMNS) * COLUMN_WIDTH}" height="{y + 16}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12" fill="#1f2328">'
    return "\n".join([head, f'<rect {size} fill="#fff"/>', *parts, "</svg>"])


if __name__ == "__main__":
    print(draw(read_tables(Path(sys.argv[1]))))
