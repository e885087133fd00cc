//! Numeric functions.

use super::{CallArguments, Result};
use crate::value::{HclNumber, HclValue};

/// Maximum length of a `range`, as in Packer.
const RANGE_MAX: usize = 1024;

fn finite(float: f64) -> Result {
    let number =
        HclNumber::from_float(float).ok_or_else(|| "the result is not a number".to_owned());
    number.map(HclValue::Number)
}

pub(super) fn abs(given: &CallArguments<'_>) -> Result {
    finite(given.number(0)?.float().abs())
}

pub(super) fn ceil(given: &CallArguments<'_>) -> Result {
    finite(given.number(0)?.float().ceil())
}

pub(super) fn floor(given: &CallArguments<'_>) -> Result {
    finite(given.number(0)?.float().floor())
}

pub(super) fn signum(given: &CallArguments<'_>) -> Result {
    let number = given.number(0)?.float();
    Ok(HclValue::from(
        i64::from(number > 0.0) - i64::from(number < 0.0),
    ))
}

pub(super) fn log(given: &CallArguments<'_>) -> Result {
    finite(given.number(0)?.float().ln() / given.number(1)?.float().ln())
}

pub(super) fn pow(given: &CallArguments<'_>) -> Result {
    finite(given.number(0)?.float().powf(given.number(1)?.float()))
}

fn folded(given: &CallArguments<'_>, better: fn(f64, f64) -> bool) -> Result {
    let mut best = given.number(0)?;
    for at in 1..given.0.len() {
        let next = given.number(at)?;
        if better(next.float(), best.float()) {
            best = next;
        }
    }
    Ok(HclValue::Number(best))
}

pub(super) fn max(given: &CallArguments<'_>) -> Result {
    folded(given, |next, best| next > best)
}

pub(super) fn min(given: &CallArguments<'_>) -> Result {
    folded(given, |next, best| next < best)
}

pub(super) fn sum(given: &CallArguments<'_>) -> Result {
    let items = given.list(0)?;
    let within = CallArguments(items, given.1);
    let numbers = (0..items.len()).map(|at| within.number(at).map(HclNumber::float));
    finite(numbers.sum::<Result<f64>>()?)
}

pub(super) fn parseint(given: &CallArguments<'_>) -> Result {
    let text = given.text(0)?;
    let base = u32::try_from(given.integer(1)?)
        .ok()
        .filter(|base| (2..=36).contains(base));
    let base = base.ok_or_else(|| "the base must be between 2 and 36".to_owned())?;
    let number = i64::from_str_radix(&text, base);
    number
        .map(HclValue::from)
        .map_err(|_| format!("{text:?} is not a number in base {base}"))
}

/// `range(end)`, `range(start, end)`, `range(start, end, step)`
pub(super) fn range(given: &CallArguments<'_>) -> Result {
    let number = |at| given.number(at).map(HclNumber::float);
    let (start, end) = match given.0.len() {
        1 => (0.0, number(0)?),
        _ => (number(0)?, number(1)?),
    };
    let step = match given.0.len() {
        3 => number(2)?,
        _ if end < start => -1.0,
        _ => 1.0,
    };
    if step == 0.0 {
        return Err("the step is zero".to_owned());
    }
    let mut items = Vec::new();
    let mut next = start;
    while (step > 0.0 && next < end) || (step < 0.0 && next > end) {
        if items.len() >= RANGE_MAX {
            return Err(format!("more than {RANGE_MAX} numbers"));
        }
        items.push(finite(next)?);
        next += step;
    }
    Ok(HclValue::List(items))
}
