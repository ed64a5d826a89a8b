"""Draws the ratios as an SVG bar chart, with their spreads and aims."""

from html import escape

from results import Result, groups

WIDTH, BARS_LEFT, BARS_WIDTH = 640, 240, 340
TOP, LINE_HEIGHT, BAR_HEIGHT = 60, 22, 16
MET, MISSED, INK = "#0b6e99", "#c4431d", "#222"


def text(x: float, y: float, content: str, attributes: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" {attributes}>{escape(content)}</text>'


def line(x1: float, y1: float, x2: float, y2: float, attributes: str = "") -> str:
    return f'<line x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}" stroke="{INK}" {attributes}/>'


def bar(result: Result, top: int, scale: float) -> list[str]:
    def x(ratio: float) -> float:
        return BARS_LEFT + ratio * scale

    middle, colour = top + BAR_HEIGHT / 2, MET if result.met else MISSED
    return [
        text(28, top + 12, result.title),
        f'<rect x="{BARS_LEFT}" y="{top}" width="{result.ratio * scale:.1f}" height="{BAR_HEIGHT}" fill="{colour}"/>',
        line(x(result.min_ratio), middle, x(result.max_ratio), middle, 'stroke-width="1.5"'),
        f'<circle cx="{x(result.aim):.1f}" cy="{middle}" r="3.5" fill="white" stroke="{INK}"/>' if result.aim else "",
        text(WIDTH - 16, top + 12, f"{result.ratio:.2f}", 'text-anchor="end"'),
    ]


def draw(results: list[Result], caption: str) -> str:
    scale = BARS_WIDTH / max(1, *(max(it.max_ratio, it.aim or 0) for it in results))
    shapes = [
        text(16, 26, "Viaduct's rate relative to a baseline (higher is better)", 'font-size="14"'),
        text(16, 44, "Bar: ratio of medians, red below the aim. Line: range of rounds. Circle: aim.", 'fill="#555"'),
    ]
    top = TOP
    for group, members in groups(results):
        shapes.append(text(16, top + 14, group, 'font-weight="bold"'))
        first = top = top + LINE_HEIGHT
        for result in members:
            shapes += bar(result, top, scale)
            top += LINE_HEIGHT
        shapes.append(line(BARS_LEFT + scale, first - 3, BARS_LEFT + scale, top - 3, 'stroke-dasharray="4 3"'))
    shapes.append(text(BARS_LEFT + scale, top + 12, "baseline = 1", 'text-anchor="middle"'))
    shapes.append(text(16, top + 36, caption, 'fill="#555"'))
    height = top + 50
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}"',
            '  font-family="sans-serif" font-size="12">',
            f'<rect width="{WIDTH}" height="{height}" fill="white"/>',
            *shapes,
            "</svg>\n",
        ]
    )
