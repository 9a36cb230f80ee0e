//! Draws groups of horizontal bars as SVG. All bars start at zero, share one scale and carry their value as a label.

use std::fmt::Write as _;

// Lengths are in pixels.
const WIDTH: usize = 720;
const MARGIN: usize = 16;
/// The title and the legend.
const HEAD: usize = 66;
const AXIS_X: usize = 176;
/// Leaves room for the label of the longest bar.
const BAR_LENGTH_MAX: f64 = 380.0;
const BAR_PITCH: usize = 17;
const GROUP_GAP: usize = 12;
const LEGEND_PITCH: usize = 110;

/// No text may contain `<` or `&`.
pub(super) struct Chart {
    pub(super) title: &'static str,
    /// The name and colour of each bar of a group.
    pub(super) series: Vec<(&'static str, &'static str)>,
    pub(super) groups: Vec<Group>,
}

pub(super) struct Group {
    pub(super) label: String,
    pub(super) bars: Vec<Bar>,
}

pub(super) struct Bar {
    pub(super) value: Option<f64>,
    pub(super) label: String,
}

impl Chart {
    pub(super) fn svg(&self) -> String {
        let group_height = self.series.len() * BAR_PITCH;
        let height = HEAD + self.groups.len() * (group_height + GROUP_GAP);
        let values = self.groups.iter().flat_map(|group| &group.bars).filter_map(|bar| bar.value);
        let largest = values.fold(f64::MIN_POSITIVE, f64::max);
        // The background keeps the text legible on a dark page.
        let mut svg = format!(
            r##"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" font-family="DejaVu Sans, Verdana, sans-serif" font-size="12" fill="#222">
<rect width="{WIDTH}" height="{height}" fill="#fff"/>
<text x="{MARGIN}" y="26" font-size="15" font-weight="bold">{}</text>
"##,
            self.title
        );
        for (index, (name, colour)) in self.series.iter().enumerate() {
            let x = AXIS_X + index * LEGEND_PITCH;
            let _ = writeln!(svg, r#"<rect x="{x}" y="41" width="12" height="12" fill="{colour}"/>"#);
            let _ = writeln!(svg, r#"<text x="{}" y="51">{name}</text>"#, x + 18);
        }
        for (index, group) in self.groups.iter().enumerate() {
            let top = HEAD + index * (group_height + GROUP_GAP);
            let x = AXIS_X - 10;
            let y = top + group_height / 2 + 3;
            let _ = writeln!(svg, r#"<text x="{x}" y="{y}" text-anchor="end">{}</text>"#, group.label);
            for (index, (bar, (_, colour))) in group.bars.iter().zip(&self.series).enumerate() {
                let y = top + index * BAR_PITCH;
                let length = BAR_LENGTH_MAX * bar.value.unwrap_or(0.0) / largest;
                let _ =
                    writeln!(svg, r#"<rect x="{AXIS_X}" y="{y}" width="{length:.1}" height="15" fill="{colour}"/>"#);
                let x = AXIS_X as f64 + length + 6.0;
                let _ = writeln!(svg, r#"<text x="{x:.1}" y="{}">{}</text>"#, y + 12, bar.label);
            }
        }
        svg + "</svg>\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_length_of_a_bar_is_proportional_to_its_value() {
        let group = |value| Group { label: String::new(), bars: vec![Bar { value, label: String::new() }] };
        let groups = [Some(4.0), Some(1.0), None].map(group).into();
        let svg = Chart { title: "", series: vec![("a", "red")], groups }.svg();
        let bars = svg.lines().filter(|line| line.contains(r#"height="15""#));
        let lengths: Vec<_> = bars.filter_map(|line| line.split('"').nth(5)).collect();
        assert_eq!(lengths, ["380.0", "95.0", "0.0"]);
    }
}
