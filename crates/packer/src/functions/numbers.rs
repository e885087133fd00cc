//! Numeric functions.

use super::{CallArguments, Result};
use crate::value::{HclNumber, HclValue};

/// Maximum length of a `range`, as in Packer.
const RANGE_MAX: usize = 1024;

fn finite_number(float: f64) -> Result {
    let number =
        HclNumber::from_float(float).ok_or_else(|| "the result is not a number".to_owned());
    number.map(HclValue::Number)
}

pub(super) fn abs(args: &CallArguments<'_>) -> Result {
    finite_number(args.number(0)?.float().abs())
}

pub(super) fn ceil(args: &CallArguments<'_>) -> Result {
    finite_number(args.number(0)?.float().ceil())
}

pub(super) fn floor(args: &CallArguments<'_>) -> Result {
    finite_number(args.number(0)?.float().floor())
}

pub(super) fn signum(args: &CallArguments<'_>) -> Result {
    let number = args.number(0)?.float();
    Ok(HclValue::from(
        i64::from(number > 0.0) - i64::from(number < 0.0),
    ))
}

pub(super) fn log(args: &CallArguments<'_>) -> Result {
    finite_number(args.number(0)?.float().ln() / args.number(1)?.float().ln())
}

pub(super) fn pow(args: &CallArguments<'_>) -> Result {
    finite_number(args.number(0)?.float().powf(args.number(1)?.float()))
}

fn best_argument(args: &CallArguments<'_>, better: fn(f64, f64) -> bool) -> Result {
    let mut best = args.number(0)?;
    for at in 1..args.0.len() {
        let next = args.number(at)?;
        if better(next.float(), best.float()) {
            best = next;
        }
    }
    Ok(HclValue::Number(best))
}

pub(super) fn max(args: &CallArguments<'_>) -> Result {
    best_argument(args, |next, best| next > best)
}

pub(super) fn min(args: &CallArguments<'_>) -> Result {
    best_argument(args, |next, best| next < best)
}

pub(super) fn sum(args: &CallArguments<'_>) -> Result {
    let items = args.list(0)?;
    let within = CallArguments(items, args.1);
    let numbers = (0..items.len()).map(|at| within.number(at).map(HclNumber::float));
    finite_number(numbers.sum::<Result<f64>>()?)
}

pub(super) fn parseint(args: &CallArguments<'_>) -> Result {
    let text = args.text(0)?;
    let base = u32::try_from(args.integer(1)?)
        .ok()
        .filter(|base| (2..=36).contains(base));
    let base = base.ok_or_else(|| "the base must be between 2 and 36".to_owned())?;
    let number = i64::from_str_radix(&text, base);
    number
        .map(HclValue::from)
        .map_err(|_| format!("{text:?} is not a number in base {base}"))
}

/// `range(end)`, `range(start, end)`, `range(start, end, step)`
pub(super) fn range(args: &CallArguments<'_>) -> Result {
    let number = |at| args.number(at).map(HclNumber::float);
    let (start, end) = match args.0.len() {
        1 => (0.0, number(0)?),
        _ => (number(0)?, number(1)?),
    };
    let step = match args.0.len() {
        3 => number(2)?,
        _ if end < start => -1.0,
        _ => 1.0,
    };
    if step == 0.0 {
        return Err("the step must not be zero".to_owned());
    }
    let mut items = Vec::new();
    let mut next = start;
    while (step > 0.0 && next < end) || (step < 0.0 && next > end) {
        if items.len() >= RANGE_MAX {
            return Err(format!(
                "the range exceeds the limit of {RANGE_MAX} numbers"
            ));
        }
        items.push(finite_number(next)?);
        next += step;
    }
    Ok(HclValue::List(items))
}
