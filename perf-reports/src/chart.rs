//! Line and bar charts, rendered as inline SVG for the HTML reports.
//!
//! The charts scale with the page and must stay legible on a phone, so they use little text and put the
//! legend below. Series are never distinguished by color alone.

mod axis;
mod bars;

use std::fmt::Write as _;

pub(crate) use axis::{Axis, Scale};
pub(crate) use bars::BarChart;

use crate::limits::{LINE_POINTS_MAX, MARKED_POINTS_MAX};
use crate::number::{compact, significant};

/// Number of distinct series colors. Series also differ in their dash pattern.
pub(crate) const COLORS: usize = 8;

/// The size of a line chart in SVG user units. Bar charts have the same width.
const WIDTH: f64 = 360.0;
const HEIGHT: f64 = 236.0;
/// The margins around the plot area. The left and bottom ones hold the tick labels and axis titles.
const MARGIN_LEFT: f64 = 44.0;
const MARGIN_RIGHT: f64 = 14.0;
const MARGIN_TOP: f64 = 10.0;
const MARGIN_BOTTOM: f64 = 36.0;

/// One data series of a line chart.
#[derive(Clone, Debug)]
pub(crate) struct Series {
    pub(crate) name: String,
    pub(crate) points: Vec<(f64, f64)>,
}

/// A line chart.
#[derive(Clone, Debug)]
pub(crate) struct LineChart {
    pub(crate) title: String,
    /// A text description of the chart, for screen readers and the caption.
    pub(crate) description: String,
    pub(crate) x: Axis,
    pub(crate) y: Axis,
    pub(crate) series: Vec<Series>,
    target_ms: Option<f64>,
}

impl LineChart {
    /// Creates a chart whose axes cover all points of `series`. `x` and `y` give each axis's label and scale.
    pub(crate) fn new(
        title: impl Into<String>,
        description: impl Into<String>,
        x: (&str, Scale),
        y: (&str, Scale),
        series: Vec<Series>,
    ) -> Self {
        let points = || series.iter().flat_map(|line| line.points.iter());
        Self {
            x: Axis::covering(x.0, x.1, points().map(|point| point.0)),
            y: Axis::covering(y.0, y.1, points().map(|point| point.1)),
            title: title.into(),
            description: description.into(),
            series,
            target_ms: None,
        }
    }

    /// Adds a horizontal line at the target latency, extending the y axis to include it.
    pub(crate) fn with_target(self, target_ms: Option<f64>) -> Self {
        let values = self.series.iter().flat_map(|line| &line.points).map(|point| point.1);
        // Leave space for the label above the line.
        let label_extents = target_ms.into_iter().flat_map(|ms| [ms, ms * 1.2]);
        let y = Axis::covering(&self.y.label, self.y.scale, values.chain(label_extents));
        Self { y, target_ms, ..self }
    }

    /// Returns whether the chart has no points.
    pub(crate) fn is_empty(&self) -> bool {
        self.series.iter().all(|line| line.points.is_empty())
    }

    /// Renders the chart as SVG. `id` must be unique on the page.
    pub(crate) fn svg(&self, id: &str) -> String {
        let mut out = svg_header(id, &self.title, &self.description, HEIGHT);
        self.grid(&mut out);
        self.target_line(&mut out);
        for (index, line) in self.series.iter().enumerate() {
            self.line(&mut out, index, line);
        }
        out.push_str("</svg>");
        out
    }

    fn target_line(&self, out: &mut String) {
        let (right, bottom) = (WIDTH - MARGIN_RIGHT, HEIGHT - MARGIN_BOTTOM);
        let height = |ms: f64| Some(bottom - self.y.position(ms)? * (bottom - MARGIN_TOP));
        if let Some(ms) = self.target_ms
            && let Some(y) = height(ms)
        {
            let _ = write!(
                out,
                "<path class=\"target\" d=\"M{MARGIN_LEFT} {y:.1}H{right}\"/>\
                 <text class=\"note\" x=\"{}\" y=\"{:.1}\">target: {} ms</text>",
                MARGIN_LEFT + 4.0,
                y - 4.0,
                compact(ms)
            );
        }
    }

    fn grid(&self, out: &mut String) {
        let (right, bottom) = (WIDTH - MARGIN_RIGHT, HEIGHT - MARGIN_BOTTOM);
        for (position, text) in self.y.ticks() {
            let y = bottom - position * (bottom - MARGIN_TOP);
            let _ = write!(out, "<path class=\"grid\" d=\"M{MARGIN_LEFT} {y:.1}H{right}\"/>");
            let text = escape(text);
            let _ = write!(
                out,
                "<text class=\"tick end\" x=\"{}\" y=\"{:.1}\">{text}</text>",
                MARGIN_LEFT - 5.0,
                y + 3.5
            );
        }
        for (position, text) in self.x.ticks() {
            let x = MARGIN_LEFT + position * (right - MARGIN_LEFT);
            let _ = write!(out, "<path class=\"grid\" d=\"M{x:.1} {MARGIN_TOP}V{bottom}\"/>");
            let text = escape(text);
            let _ =
                write!(out, "<text class=\"tick middle\" x=\"{x:.1}\" y=\"{}\">{text}</text>", bottom + 13.0);
        }
        let middle = f64::midpoint(MARGIN_LEFT, right);
        let _ = write!(
            out,
            "<text class=\"label middle\" x=\"{middle}\" y=\"{}\">{}</text>",
            HEIGHT - 6.0,
            escape(&self.x.label)
        );
        let (x, y) = (11.0, f64::midpoint(MARGIN_TOP, bottom));
        let _ = write!(
            out,
            "<text class=\"label middle\" transform=\"translate({x} {y}) rotate(-90)\">{}</text>",
            escape(&self.y.label)
        );
    }

    fn line(&self, out: &mut String, index: usize, line: &Series) {
        let class = style(index);
        let (right, bottom) = (WIDTH - MARGIN_RIGHT, HEIGHT - MARGIN_BOTTOM);
        let coordinates: Vec<(f64, f64, (f64, f64))> = line
            .points
            .iter()
            .filter_map(|point| {
                let (x, y) = (self.x.position(point.0)?, self.y.position(point.1)?);
                Some((MARGIN_LEFT + x * (right - MARGIN_LEFT), bottom - y * (bottom - MARGIN_TOP), *point))
            })
            .collect();
        let path: Vec<String> = coordinates.iter().map(|(x, y, _)| format!("{x:.1},{y:.1}")).collect();
        let _ = write!(out, "<polyline class=\"line {class}\" points=\"{}\"/>", path.join(" "));
        if coordinates.len() <= MARKED_POINTS_MAX {
            for (x, y, (x_value, value)) in &coordinates {
                let tooltip =
                    escape(&format!("{}: {}, {}", line.name, significant(*x_value), significant(*value)));
                let _ = write!(
                    out,
                    "<circle class=\"mark {class}\" cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"2.6\"><title>{tooltip}</title></circle>"
                );
            }
        }
    }
}

/// Returns the opening SVG tag, with a title and description for screen readers.
fn svg_header(id: &str, title: &str, description: &str, height: f64) -> String {
    format!(
        "<svg viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" aria-labelledby=\"{id}-t {id}-d\">\
         <title id=\"{id}-t\">{}</title><desc id=\"{id}-d\">{}</desc>",
        escape(title),
        escape(description)
    )
}

/// Returns the CSS classes (color and dash pattern) for the series at `index`.
pub(crate) fn style(index: usize) -> String {
    format!("c{} d{}", index % COLORS, index % 3)
}

/// Reduces a series to at most [`LINE_POINTS_MAX`] points, keeping the maximum of each bucket.
pub(crate) fn downsample(points: Vec<(f64, f64)>) -> Vec<(f64, f64)> {
    if points.len() <= LINE_POINTS_MAX {
        return points;
    }
    let bucket_len = points.len().div_ceil(LINE_POINTS_MAX);
    points
        .chunks(bucket_len)
        .filter_map(|points| points.iter().copied().max_by(|one, other| one.1.total_cmp(&other.1)))
        .collect()
}

/// Escapes text for HTML and SVG content and for double-quoted attributes.
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            // XML cannot represent these control characters.
            control if control.is_control() && control != '\n' && control != '\t' => escaped.push('\u{fffd}'),
            other => escaped.push(other),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chart(points: Vec<(f64, f64)>) -> LineChart {
        let series = vec![Series { name: "p99 of <a> & \"b\"".to_owned(), points }];
        LineChart::new("Latency <x>", "it rises", ("s", Scale::Linear), ("ms", Scale::Log), series)
    }

    #[test]
    fn svg_is_scalable_labeled_and_escaped() {
        let svg = chart(vec![(0.0, 1.0), (1.0, 10.0)]).svg("k1");
        assert!(svg.contains("viewBox=\"0 0 360 236\""), "{svg}");
        assert!(!svg.contains(" width="), "the page's CSS sets the width");
        assert!(
            svg.contains("aria-labelledby=\"k1-t k1-d\"")
                && svg.contains("<title id=\"k1-t\">Latency &lt;x&gt;")
        );
        assert!(svg.contains("p99 of &lt;a&gt; &amp; &quot;b&quot;: 1.00, 10.0"), "{svg}");
        assert_eq!(svg.matches("<circle").count(), 2);
    }

    #[test]
    fn points_map_to_plot_coordinates() {
        let svg = chart(vec![(0.0, 1.0), (1.0, 10.0)]).svg("k");
        // The line runs from the lower left to the upper right corner of the plot.
        assert!(svg.contains("points=\"44.0,200.0 346.0,10.0\""), "{svg}");
    }

    #[test]
    fn unplottable_points_are_skipped() {
        let svg = chart(vec![(0.0, 0.0), (0.5, f64::NAN), (1.0, 10.0)]).svg("k");
        assert_eq!(svg.matches("<circle").count(), 1, "{svg}");
        assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
    }

    #[test]
    fn downsampling_keeps_peaks() {
        let mut points: Vec<(f64, f64)> = (0..10_000).map(|x| (f64::from(x), 1.0)).collect();
        points[7777].1 = 99.0;
        let thin = downsample(points);
        assert!(thin.len() <= LINE_POINTS_MAX);
        assert!(thin.contains(&(7777.0, 99.0)));
    }

    #[test]
    fn axis_extends_to_include_the_target() {
        let svg = chart(vec![(0.0, 1.0), (1.0, 2.0)]).with_target(Some(50.0)).svg("k");
        // The axis spans 1 to 100 ms.
        assert!(
            svg.contains("class=\"target\" d=\"M44 38.6H346\"") && svg.contains("target: 50 ms"),
            "{svg}"
        );
    }
}
