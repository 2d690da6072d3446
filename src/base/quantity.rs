//! Splits a typed quantity such as `1.5 GiB` or `5min` into its number and its unit.
//!
//! [`crate::size`] and [`crate::duration`] give the units their meaning. The arithmetic uses
//! integers only, so every node reads the same value from the same text.

/// A decimal number that is not negative, and the unit that follows the number.
#[derive(Debug)]
pub(crate) struct TypedQuantity {
    /// The number without its decimal point.
    digits: u128,
    /// The power of ten that divides `digits`.
    divisor: u128,
    /// The unit in lower case; empty for a plain number.
    pub(crate) unit: String,
}

impl TypedQuantity {
    /// Reads one quantity from the start of `text` and returns the remaining text too.
    pub(crate) fn take(text: &str) -> Result<(Self, &str), &'static str> {
        let text = text.trim();
        let text = text.strip_prefix('+').unwrap_or(text);
        let (number, rest) = split_while(text, |c| c.is_ascii_digit() || c == '.');
        if rest.starts_with(',') {
            return Err("a comma in a number is ambiguous; write 1.5 or 1500");
        }

        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if fraction.contains('.') || whole.len() + fraction.len() == 0 {
            return Err("the value must start with a number such as 10 or 1.5");
        }
        let too_long = "the number has too many digits";
        let digits = format!("{whole}{fraction}").parse().map_err(|_| too_long)?;
        let places = u32::try_from(fraction.len()).map_err(|_| too_long)?;
        let divisor = 10_u128.checked_pow(places).ok_or(too_long)?;
        let (unit, rest) = split_while(rest.trim_start(), char::is_alphabetic);
        let unit = unit.to_lowercase();
        let quantity = Self {
            digits,
            divisor,
            unit,
        };
        Ok((quantity, rest))
    }

    /// Multiplies the number by `factor` and rounds down.
    pub(crate) fn times(&self, factor: u64) -> Result<u64, &'static str> {
        let product = self.digits.checked_mul(factor.into());
        let value = product.and_then(|p| u64::try_from(p / self.divisor).ok());
        value.ok_or("the number is too large")
    }
}

fn split_while(text: &str, accept: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !accept(c)).unwrap_or(text.len()))
}
