//! A report's overview chart: selected metrics of all sides on logarithmic scales. A dot marks the median of
//! the runs, and whiskers mark their minimum and maximum.
//!
//! The chart has its own background, light or dark according to the system theme, so that it is legible on
//! any page.

use serde_derive::Deserialize;

use super::{Report, arithmetic_median};
use crate::chart::escape;
use crate::number::{significant, tick};

const STYLE: &str = include_str!("overview.css");

const NAMES_WIDTH: f64 = 182.0;
const PANEL_WIDTH: f64 = 254.0;
/// The width of a panel's axis. The rest of the panel holds the value label of the rightmost dot.
const AXIS_WIDTH: f64 = 178.0;
const ROW_HEIGHT: f64 = 24.0;
const TOP: f64 = 92.0;

#[derive(Debug, Deserialize)]
pub(super) struct Overview {
    title: String,
    panels: Vec<Panel>,
    /// The label of each group of sides. There are colors for three groups.
    legend: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct Panel {
    row: String,
    figure: String,
    title: String,
    unit: String,
}

impl Overview {
    pub(super) fn svg(&self, report: &Report) -> String {
        let bottom = TOP + ROW_HEIGHT * report.sides.len() as f64;
        let width = NAMES_WIDTH + PANEL_WIDTH * self.panels.len() as f64 + 10.0;
        let height = bottom + 30.0 + 18.0 * self.legend.len() as f64;
        let mut parts = vec![
            format!(
                "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" \
                 width=\"{width}\" height=\"{height}\" role=\"img\">"
            ),
            format!("<title>{}</title><style>\n{STYLE}</style>", escape(&report.title)),
            format!("<rect width=\"{width}\" height=\"{height}\" class=\"ground\"/>"),
            text((16.0, 26.0), &self.title, "text big", "start"),
        ];
        for (index, side) in report.sides.iter().enumerate() {
            let class = if index == 0 { "text head" } else { "text" };
            parts.push(text(
                (NAMES_WIDTH - 10.0, TOP + ROW_HEIGHT * index as f64 + 15.0),
                &side.name,
                class,
                "end",
            ));
        }
        for (index, panel) in self.panels.iter().enumerate() {
            panel.draw(report, NAMES_WIDTH + PANEL_WIDTH * index as f64, &mut parts);
        }
        for (group, label) in self.legend.iter().enumerate() {
            let y = bottom + 36.0 + 18.0 * group as f64;
            parts.extend([
                dot((NAMES_WIDTH + 6.0, y - 4.0), group),
                text((NAMES_WIDTH + 18.0, y), label, "soft", "start"),
            ]);
        }
        parts.join("\n") + "\n</svg>\n"
    }
}

impl Panel {
    fn draw(&self, report: &Report, left: f64, parts: &mut Vec<String>) {
        parts.push(text((left, TOP - 34.0), &self.title, "text head", "start"));
        parts.push(text((left, TOP - 16.0), &self.unit, "soft", "start"));
        let median = |side: &str| {
            arithmetic_median(report.values(&self.row, side, &self.figure)).filter(|value| *value > 0.0)
        };
        // The logarithms of a side's positive values, since the axis is logarithmic.
        let powers_of = |side: &str| {
            let values = report.values(&self.row, side, &self.figure);
            values.into_iter().filter(|value| *value > 0.0).map(f64::log10)
        };
        let powers = || report.sides.iter().flat_map(|side| powers_of(&side.name));
        let (Some(min), Some(max)) = (powers().reduce(f64::min), powers().reduce(f64::max)) else {
            parts.push(text((left, TOP + 16.0), "not measured", "soft", "start"));
            return;
        };
        let (low, high) = ((min - 0.3).floor(), max.ceil());
        let x_position = |power: f64| left + AXIS_WIDTH * (power - low) / (high - low);
        let bottom = TOP + ROW_HEIGHT * report.sides.len() as f64;
        for power in low as i32..=high as i32 {
            let x = x_position(f64::from(power));
            parts.push(format!("<path d=\"M{x:.1} {}V{bottom}\" class=\"line\"/>", TOP - 6.0));
            parts.push(text((x, bottom + 16.0), &tick(10_f64.powi(power)), "soft", "middle"));
        }
        for (index, side) in report.sides.iter().enumerate() {
            let y = TOP + ROW_HEIGHT * index as f64 + 11.0;
            parts.push(format!("<path d=\"M{left} {y}h{AXIS_WIDTH}\" class=\"line\"/>"));
            match median(&side.name) {
                Some(value) => {
                    let x = x_position(value.log10());
                    let from = powers_of(&side.name).map(x_position).fold(x, f64::min);
                    let to = powers_of(&side.name).map(x_position).fold(x, f64::max);
                    parts.extend([
                        format!(
                            "<path d=\"M{from:.1} {}v10m0 -5H{to:.1}m0 -5v10\" class=\"range\"/>",
                            y - 5.0
                        ),
                        dot((x, y), side.group),
                        text((to + 10.0, y + 4.0), &significant(value), "text", "start"),
                    ]);
                }
                None => parts.push(text((left + 4.0, y + 4.0), "not given", "soft", "start")),
            }
        }
    }
}

fn text((x, y): (f64, f64), label: &str, class: &str, anchor: &str) -> String {
    format!(
        "<text x=\"{x:.1}\" y=\"{y:.1}\" class=\"{class}\" text-anchor=\"{anchor}\">{}</text>",
        escape(label)
    )
}

fn dot((x, y): (f64, f64), group: usize) -> String {
    format!("<circle cx=\"{x:.1}\" cy=\"{y}\" r=\"6\" class=\"group{group}\"/>")
}
