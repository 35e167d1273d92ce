//! Applies `--scale` and `--topic-suffix` to the settings of a part.

use super::Setting;
use crate::args::{DEFAULT_TOPIC, ScenarioArgs};

pub(super) fn apply(args: &ScenarioArgs, has_topic: bool, settings: &mut Vec<Setting>) -> Result<(), String> {
    if has_topic && !settings.iter().any(|setting| setting.key == "topic") {
        settings.push(Setting {
            key: "topic".to_owned(),
            values: vec![DEFAULT_TOPIC.to_owned()],
            span: None,
        });
    }
    for Setting { key, values, .. } in settings {
        for value in values {
            match (key.as_str(), args.scale) {
                ("topic" | "group", _) => value.push_str(args.topic_suffix.as_deref().unwrap_or_default()),
                ("rate", Some(scale)) => *value = scale_numbers(value, scale),
                ("arrivals", Some(scale)) => *value = scale_arrivals(value, scale)?,
                _ => {}
            }
        }
    }
    Ok(())
}

fn scale_arrivals(arrivals: &str, scale: f64) -> Result<String, String> {
    let mut fields: Vec<String> = arrivals.split(':').map(str::to_owned).collect();
    let shape = usize::from(fields.len() > 1 && fields[0] == "poisson");
    let rates = match fields[shape].as_str() {
        "steps" => shape + 2,
        "ramp" | "bursts" => shape + 1,
        "replay" => return Err("the rates of --arrivals replay:FILE cannot be scaled".to_owned()),
        _ => return Ok(arrivals.to_owned()),
    };
    if let Some(rates) = fields.get_mut(rates) {
        *rates = scale_numbers(rates, scale);
    }
    Ok(fields.join(":"))
}

/// Multiplies the numbers of a list or range. Other text is left to the option's parser.
fn scale_numbers(text: &str, scale: f64) -> String {
    let scaled = |piece: &str| {
        let number = piece.trim_end_matches([',', '-']);
        let scaled = number.parse().map(|rate: f64| format!("{}{}", rate * scale, &piece[number.len()..]));
        scaled.unwrap_or_else(|_| piece.to_owned())
    };
    // The minus sign of an exponent is no separator.
    text.parse().map_or_else(
        |_| text.split_inclusive([',', '-']).map(scaled).collect(),
        |rate: f64| (rate * scale).to_string(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_of_a_curve_are_scaled_but_not_its_times() {
        for (before, after) in [
            ("poisson", "poisson"),
            ("steps:10:100,200", "steps:10:150,300"),
            ("poisson:ramp:0-100:60", "poisson:ramp:0-150:60"),
            ("bursts:10,100:20,2", "bursts:15,150:20,2"),
        ] {
            assert_eq!(scale_arrivals(before, 1.5).unwrap(), after);
        }
        assert!(scale_arrivals("poisson:replay:a.csv", 1.5).is_err());
    }
}
