//! Fractions for named constants, such as the shares of a limit.

/// A numerator and a denominator.
#[derive(Debug, Clone, Copy)]
pub struct Fraction(pub u64, pub u64);

impl Fraction {
    /// Divides first, so that a share of an unlimited amount does not overflow.
    pub fn of(self, amount: u64) -> u64 {
        amount / self.1 * self.0
    }
}
