//! Draws the latency of a soak test, with its tasks marked.

use std::fmt::Write as _;
use std::ops::Range;
use std::time::Duration;

const WIDTH: f64 = 900.0;
const LEFT: f64 = 50.0;
const TOP: f64 = 130.0;
const HEIGHT: f64 = 220.0;

/// Returns an SVG image. `latencies` has one value for each second, and the axis reaches at least `limit`.
pub(super) fn draw(
    latencies: &[Duration],
    tasks: &[(Range<Duration>, String)],
    limit: Duration,
) -> String {
    let top_seconds = latencies.iter().fold(limit, |a, b| a.max(*b)).as_secs_f64().ceil();
    let x = |second: f64| LEFT + second / latencies.len() as f64 * (WIDTH - LEFT - 20.0);
    let y = |seconds: f64| TOP + HEIGHT * (1.0 - seconds / top_seconds);
    let bottom = y(0.0);
    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} 400" font-family="sans-serif" font-size="12">
<title>The slowest payment of each second, with the routine tasks marked</title>
<rect width="{WIDTH}" height="400" fill="#fff"/>
<text x="{LEFT}" y="390">The slowest payment of each second, by minute of the test</text>
"##
    );
    let mut line = |text: String| writeln!(svg, "{text}").expect("a string accepts text");
    for second in 0..=top_seconds as u32 {
        let y = y(second.into());
        line(format!(r##"<path d="M{LEFT} {y:.1}H{}" stroke="#ddd"/>"##, WIDTH - 20.0));
        line(format!(
            r#"<text x="{}" y="{:.1}" text-anchor="end">{second} s</text>"#,
            LEFT - 6.0,
            y + 4.0
        ));
    }
    let minutes = latencies.len() / 60;
    for minute in (0..=minutes).step_by((minutes / 12).max(1)) {
        let x = x(minute as f64 * 60.0);
        line(format!(
            r#"<text x="{x:.1}" y="{}" text-anchor="middle">{minute}</text>"#,
            bottom + 16.0
        ));
    }
    for (period, name) in tasks {
        let from = x(period.start.as_secs_f64());
        let width = (x(period.end.as_secs_f64()) - from).max(1.5);
        line(format!(
            r##"<rect x="{from:.1}" y="{TOP}" width="{width:.1}" height="{HEIGHT}" fill="#fde3b8"/>"##
        ));
        line(format!(
            r#"<text transform="translate({:.1} {}) rotate(-60)">{name}</text>"#,
            from + 4.0,
            TOP - 4.0
        ));
    }
    let point = |(second, latency): (u32, &Duration)| {
        format!("{:.1},{:.1}", x(second.into()), y(latency.as_secs_f64()))
    };
    let points = Vec::from_iter((0..).zip(latencies).map(point)).join(" ");
    line(format!(r##"<polyline points="{points}" fill="none" stroke="#1f5fa8"/></svg>"##));
    svg
}
