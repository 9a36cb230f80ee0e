"""Draws bars and curves as SVG. Every axis of values starts at zero. Lengths are in pixels."""

from collections.abc import Sequence
from colorsys import hls_to_rgb, rgb_to_hls
from html import escape
from math import log
from typing import NamedTuple

WIDTH = 720
# The title and the legend.
HEAD = 66
BARS_LEFT, BAR_LENGTH_MAX, BAR_PITCH, GROUP_GAP = 176, 380, 17, 12
CURVES_LEFT, CURVES_WIDTH, CURVES_BOTTOM, CURVES_HEIGHT = 96, 560, 250, 160
TEXT_LIGHTNESS_MAX = 0.33


class Mark(NamedTuple):
    """A bar or a point. Its value is None if it was not measured."""

    value: float | None
    label: str


class Series(NamedTuple):
    name: str
    colour: str
    marks: list[Mark]


def bars(title: str, groups: Sequence[str], series: Sequence[Series]) -> str:
    """Each group has one bar of every series."""
    largest = max(mark.value or 0 for it in series for mark in it.marks) or 1
    group_height = len(series) * BAR_PITCH

    shapes = []
    for at, group in enumerate(groups):
        top = HEAD + at * (group_height + GROUP_GAP)
        shapes.append(_text(BARS_LEFT - 10, top + group_height / 2 + 3, group, "end"))
        for row, (_, colour, marks) in enumerate(series):
            y, length = top + row * BAR_PITCH, BAR_LENGTH_MAX * (marks[at].value or 0) / largest
            shapes += [_box(BARS_LEFT, y, length, 15, colour), _text(BARS_LEFT + length + 6, y + 12, marks[at].label)]
    return _chart(title, series, HEAD + len(groups) * (group_height + GROUP_GAP), shapes)


def curves(title: str, axis: str, counts: Sequence[int], series: Sequence[Series]) -> str:
    """Shares from 0 to 1, against counts from 1 on a logarithmic axis."""
    xs = [CURVES_LEFT + CURVES_WIDTH * log(count, counts[-1]) for count in counts]
    shapes = [_text(x, CURVES_BOTTOM + 34, str(count), "middle") for x, count in zip(xs, counts, strict=True)]
    shapes.append(_text(CURVES_LEFT + CURVES_WIDTH / 2, CURVES_BOTTOM + 52, axis, "middle"))
    for share in (0, 0.25, 0.5, 0.75, 1):
        shapes.append(_box(CURVES_LEFT - 30, _y(share), CURVES_WIDTH + 60, 1, "#e3e6ea"))
        shapes.append(_text(CURVES_LEFT - 38, _y(share) + 4, f"{share:.0%}", "end"))

    # Later series lie below and have larger points, so that they show where curves coincide.
    for depth, (_, colour, marks) in reversed(list(enumerate(series))):
        points = [(x, _y(it.value)) for x, it in zip(xs, marks, strict=True) if it.value is not None]
        path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
        shapes.append(f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2.5"/>')
        radius = 5.5 if depth else 3.5
        shapes += [f'<circle cx="{x:.1f}" cy="{y:.1f}" r="{radius}" fill="{colour}"/>' for x, y in points]

    for at, x in enumerate(xs):
        shapes += _labels(x, [(it.marks[at], it.colour) for it in series])
    return _chart(title, series, CURVES_BOTTOM + 64, shapes)


def _labels(x: float, marks: list[tuple[Mark, str]]) -> list[str]:
    """A label has its curve's colour. It stands above its point, or below it if a higher point is in the way."""
    labels, free_from = [], 0.0
    for y, label, colour in sorted((_y(it.value), it.label, colour) for it, colour in marks if it.value is not None):
        text = _text(x, y - 10 if y >= free_from else y + 19, label, "middle")
        labels.append(f'<g fill="{_legible(colour)}">{text}</g>')
        free_from = y + 28
    return labels


def _legible(colour: str) -> str:
    """Darkens `#rrggbb`, because text on white needs more contrast than a line."""
    hue, lightness, saturation = rgb_to_hls(*(it / 255 for it in bytes.fromhex(colour[1:])))
    darker = hls_to_rgb(hue, min(lightness, TEXT_LIGHTNESS_MAX), saturation)
    return "#" + bytes(round(255 * it) for it in darker).hex()


def _y(share: float) -> float:
    return CURVES_BOTTOM - CURVES_HEIGHT * share


def _chart(title: str, series: Sequence[Series], height: int, shapes: list[str]) -> str:
    size = f'width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"'
    font = 'font-family="DejaVu Sans, Verdana, sans-serif" font-size="12" fill="#222"'
    # The background keeps the text legible on a dark page.
    lines = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} {font}>', _box(0, 0, WIDTH, height, "#fff")]
    lines.append(f'<text x="16" y="26" font-size="15" font-weight="bold">{escape(title)}</text>')
    for at, (name, colour, _) in enumerate(series):
        x = BARS_LEFT + at * 150
        lines += [_box(x, 41, 12, 12, colour), _text(x + 18, 51, name)]
    return "\n".join([*lines, *shapes, "</svg>\n"])


def _box(x: float, y: float, width: float, height: float, colour: str) -> str:
    return f'<rect x="{x:g}" y="{y:g}" width="{width:.1f}" height="{height:g}" fill="{colour}"/>'


def _text(x: float, y: float, text: str, anchor: str = "start") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}">{escape(text)}</text>'
