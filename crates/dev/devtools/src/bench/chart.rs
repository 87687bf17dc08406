//! Draws line charts and bar charts as SVG. All axes start at zero.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

/// The width of a panel's plot area, in pixels.
const WIDTH: f64 = 560.0;
/// The height of a panel's plot area, in pixels.
const HEIGHT: f64 = 160.0;
/// The space to the left of a plot area and between two of them, in pixels.
const MARGIN: f64 = 70.0;
/// The height of one bar or line of text in a bar chart, in pixels.
const ROW: f64 = 20.0;
/// The number of intervals between the labels of an axis.
const TICKS: u32 = 4;
/// The Okabe-Ito palette, which colour-blind readers can tell apart.
const COLOURS: [&str; 6] = ["#0072b2", "#e69f00", "#009e73", "#cc79a7", "#56b4e9", "#d55e00"];

/// One plot, with a named line for each series of points.
pub(super) struct Panel {
    title: &'static str,
    lines: BTreeMap<String, Vec<(f64, f64)>>,
}

impl Panel {
    pub(super) fn new(title: &'static str) -> Self {
        let lines = BTreeMap::new();
        Self { title, lines }
    }

    /// Appends a point to the line called `name`.
    pub(super) fn add(&mut self, name: &str, x: f64, y: f64) {
        self.lines.entry(name.to_owned()).or_default().push((x, y));
    }

    /// Returns the panel's SVG elements, with the origin at the top left of the plot area.
    fn render(&self) -> String {
        let points = || self.lines.values().flatten();
        let x_max = points().map(|(x, _)| *x).fold(1.0, f64::max);
        let y_max = axis_end(points().map(|(_, y)| *y).fold(1.0, f64::max));
        let mut svg = text(0.0, -12.0, "font-weight='bold'", self.title);
        for tick in 0..=TICKS {
            let share = f64::from(tick) / f64::from(TICKS);
            let x = WIDTH * share;
            let y = HEIGHT * (1.0 - share);
            let x_label = (x_max * share).round();
            let y_label = y_max * share;
            svg += &format!("<path d='M0 {y}H{WIDTH}' stroke='#ddd'/>\n");
            svg += &text(-8.0, y + 4.0, "text-anchor='end'", &y_label.to_string());
            svg += &text(x, HEIGHT + 18.0, "text-anchor='middle'", &x_label.to_string());
        }
        for (index, (name, line)) in self.lines.iter().enumerate() {
            let colour = COLOURS[index % COLOURS.len()];
            let place = |(x, y): &(f64, f64)| {
                format!("{:.1},{:.1}", WIDTH * x / x_max, HEIGHT * (1.0 - y / y_max))
            };
            let points = Vec::from_iter(line.iter().map(place)).join(" ");
            svg += &format!(
                "<polyline points='{points}' fill='none' stroke='{colour}' stroke-width='2'/>\n"
            );
            let y = 12.0 + 16.0 * index as f64;
            svg += &text(WIDTH + 12.0, y, &format!("fill='{colour}'"), name);
        }
        svg
    }
}

/// Returns an SVG document with the panels one below the other.
pub(super) fn render(x_label: &str, panels: &[Panel]) -> String {
    let top = |index: usize| MARGIN / 2.0 + (HEIGHT + MARGIN) * index as f64;
    let height = top(panels.len()) - 15.0;
    let mut svg = String::new();
    for (index, panel) in panels.iter().enumerate() {
        let y = top(index);
        let elements = panel.render();
        svg += &format!("<g transform='translate({MARGIN} {y})'>\n{elements}</g>\n");
    }
    svg += &text(MARGIN + WIDTH / 2.0, height - 12.0, "text-anchor='middle'", x_label);
    document(height, &svg)
}

/// Horizontal bars that share a scale.
pub(super) struct BarGroup {
    pub(super) title: String,
    /// The name and value of each bar.
    pub(super) bars: Vec<(&'static str, f64)>,
}

/// Returns an SVG document with the groups one below the other, followed by the lines of `caption`.
pub(super) fn render_bars(groups: &[BarGroup], caption: &str) -> String {
    let mut svg = String::new();
    let mut y = 1.5 * ROW;
    for group in groups {
        svg += &text(MARGIN, y, "font-weight='bold'", &group.title);
        let longest = group.bars.iter().map(|bar| bar.1).fold(1.0, f64::max);
        for ((name, value), colour) in group.bars.iter().zip(COLOURS.iter().cycle()) {
            y += ROW;
            let top = y - 12.0;
            let width = (WIDTH * value / longest).round();
            svg += &text(MARGIN - 8.0, y, "text-anchor='end'", name);
            svg += &format!(
                "<rect x='{MARGIN}' y='{top}' width='{width}' height='16' fill='{colour}'/>\n"
            );
            svg += &text(MARGIN + width + 8.0, y, "", &format!("{value:.0}"));
        }
        y += 2.0 * ROW;
    }
    for line in caption.lines() {
        svg += &text(MARGIN, y, "fill='#555' font-size='11'", line);
        y += ROW;
    }
    document(y, &svg)
}

/// Checks that a chart can be written to `file`, to report a wrong path before a long run.
pub(super) fn check_writable(file: &Path) -> Result<()> {
    let opened = fs::File::options().create(true).append(true).open(file);
    opened.with_context(|| format!("cannot write {}", file.display()))?;
    Ok(())
}

fn document(height: f64, elements: &str) -> String {
    let width = WIDTH + 2.5 * MARGIN;
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='{height}' \
         font-family='sans-serif' font-size='12'>\n\
         <rect width='100%' height='100%' fill='white'/>\n{elements}</svg>\n"
    )
}

fn text(x: f64, y: f64, attributes: &str, content: &str) -> String {
    let content = content.replace('&', "&amp;").replace('<', "&lt;");
    format!("<text x='{x}' y='{y}' {attributes}>{content}</text>\n")
}

/// Rounds `value`, which is at least 1, up to one significant digit.
fn axis_end(value: f64) -> f64 {
    let unit = 10_f64.powi(value.log10() as i32);
    (value / unit).ceil() * unit
}

#[cfg(test)]
mod tests {
    use quorate_testkit::assert_contains;

    use super::*;

    #[test]
    fn bars_are_proportional_and_text_is_escaped() {
        let group = BarGroup { title: "Rate".to_owned(), bars: vec![("A", 400.0), ("B", 100.0)] };
        let svg = render_bars(&[group], "R&D <1>");
        for part in ["width='560'", "width='140'", ">R&amp;D &lt;1></text>"] {
            assert_contains(&svg, part);
        }
    }

    #[test]
    fn points_are_scaled_to_axes_that_start_at_zero() {
        let mut panel = Panel::new("Rate");
        panel.add("PartyA", 1_000.0, 350.0);
        panel.add("PartyA", 2_000.0, 100.0);
        let svg = render("Payments", &[panel, Panel::new("Empty")]);
        assert_contains(&svg, "points='280.0,20.0 560.0,120.0'");
        assert_contains(&svg, ">400</text>");
        assert!(!svg.contains("NaN"), "{svg}");
    }
}
