//! Parses and evaluates the `shape` argument of the plugins NodeResourcesFit and VolumeBinding. A shape is a piecewise
//! linear function, given as points of a utilization in percent and a score.

use apimachinery::tree;
use serde_json::Value;

use crate::field_error::FieldError;
use crate::framework::MAX_NODE_SCORE;
use crate::plugins::args::{deny_unknown_fields, number};

/// Interpolates linearly between the points of a shape. Outside their range, the score of the nearest point applies.
pub fn interpolate(shape: &[(i64, i64)], utilization: i64) -> i64 {
    let Some(after) = shape.iter().position(|(x, _)| utilization <= *x) else {
        return shape.last().map_or(0, |(_, score)| *score);
    };
    let (x1, y1) = shape[after];
    if after == 0 {
        return y1;
    }
    let (x0, y0) = shape[after - 1];
    y0 + (y1 - y0) * (utilization - x0) / (x1 - x0)
}

/// Reads the points of a shape. Scores are configured from 0 to 10 and returned from 0 to 100.
pub fn read_shape(args: &Value) -> Result<Vec<(i64, i64)>, FieldError> {
    let mut points: Vec<(i64, i64)> = Vec::new();
    for (index, point) in tree::items(args, &["shape"]).iter().enumerate() {
        let with_path = |e: FieldError| e.within(format_args!("shape[{index}]"));
        deny_unknown_fields(point, &["utilization", "score"]).map_err(with_path)?;
        let utilization = number(point, "utilization", 0, 0..=100).map_err(with_path)?;
        let score = number(point, "score", 0, 0..=10).map_err(with_path)?;
        if points.last().is_some_and(|(before, _)| *before >= utilization) {
            let reason = "utilization values must be sorted in increasing order";
            return Err(with_path(FieldError::new(format!("utilization: Invalid value: {utilization}: {reason}"))));
        }
        points.push((utilization, score * MAX_NODE_SCORE / 10));
    }
    if points.is_empty() {
        return Err(FieldError::new("shape: Required value: at least one point must be specified"));
    }
    Ok(points)
}
