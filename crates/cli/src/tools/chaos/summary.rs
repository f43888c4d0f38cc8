//! Statistics over all rounds: minimum, median, 90th percentile, maximum, and a histogram.
//!
//! There is one value for each round, so all are kept and sorted. Each percentile is a measured value, not
//! the bound of a bucket.

const MAX_BARS: f64 = 12.0;
/// In milliseconds. Writes are not spaced more evenly than this.
const MIN_BAR_WIDTH: f64 = 1.0;
const MAX_COLUMNS: usize = 40;

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Summary {
    pub count: usize,
    pub min: f64,
    pub median: f64,
    pub p90: f64,
    pub max: f64,
}

impl Summary {
    /// None if there are no values.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Option<Summary> {
        let mut sorted: Vec<f64> = values.into_iter().collect();
        sorted.sort_by(f64::total_cmp);
        Some(Summary {
            count: sorted.len(),
            min: *sorted.first()?,
            median: nearest_rank(&sorted, 50)?,
            p90: nearest_rank(&sorted, 90)?,
            max: *sorted.last()?,
        })
    }
}

/// The percentile by the nearest-rank method.
fn nearest_rank(sorted: &[f64], percent: usize) -> Option<f64> {
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied()
}

/// A bar of the histogram.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Bar {
    pub from: f64,
    /// Exclusive.
    pub to: f64,
    pub count: usize,
}

/// Bars of equal width, which is a round number.
pub fn histogram(values: &[f64]) -> Vec<Bar> {
    let Some(all) = Summary::of(values.iter().copied()) else {
        return Vec::new();
    };
    let width = round_width((all.max - all.min) / MAX_BARS);
    let first = (all.min / width).floor();
    let bars = ((all.max / width).floor() - first) as usize + 1;
    let bar = |at: usize| {
        let number = first + at as f64;
        Bar {
            from: number * width,
            to: (number + 1.0) * width,
            count: values
                .iter()
                .filter(|value| (**value / width).floor() == number)
                .count(),
        }
    };
    (0..bars).map(bar).collect()
}

/// Rounds up to 1, 2, 5, 10 and so on.
fn round_width(least: f64) -> f64 {
    let mut decade = MIN_BAR_WIDTH;
    loop {
        for step in [1.0, 2.0, 5.0] {
            if decade * step >= least {
                return decade * step;
            }
        }
        decade *= 10.0;
    }
}

pub fn draw(bars: &[Bar]) -> String {
    let most = bars.iter().map(|bar| bar.count).max().unwrap_or(0).max(1);
    let line = |bar: &Bar| {
        let columns = (bar.count * MAX_COLUMNS).div_ceil(most.max(MAX_COLUMNS));
        let line = format!(
            "{:>7.0} to {:>6.0} ms  {:>4}  {}",
            bar.from,
            bar.to,
            bar.count,
            "█".repeat(columns)
        );
        line.trim_end().to_string() + "\n"
    };
    bars.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_measured_values() {
        let twenty = (1..=20).rev().map(f64::from);
        let summary = Summary::of(twenty).unwrap();
        assert_eq!(
            summary,
            Summary {
                count: 20,
                min: 1.0,
                median: 10.0,
                p90: 18.0,
                max: 20.0,
            }
        );
        let one = Summary::of([7.5]).unwrap();
        assert_eq!((one.min, one.median, one.p90, one.max), (7.5, 7.5, 7.5, 7.5));
        assert_eq!(Summary::of([]), None);
    }

    #[test]
    fn every_value_is_in_one_bar() {
        let values = [912.0, 950.0, 999.9, 1000.0, 1043.0, 1990.0];
        let bars = histogram(&values);
        assert_eq!(bars.iter().map(|bar| bar.count).sum::<usize>(), values.len());
        assert_eq!(
            bars[0],
            Bar {
                from: 900.0,
                to: 1000.0,
                count: 3
            }
        );
        assert_eq!(bars[1].count, 2);
        assert_eq!(bars.len(), 11);
        assert_eq!(
            histogram(&[21.0, 24.5, 29.0]).len(),
            9,
            "fast failovers get narrow bars"
        );
        assert!(histogram(&[]).is_empty());
        assert_eq!(histogram(&[5.0, 5.0]).len(), 1);
    }

    #[test]
    fn longest_bar_fits_and_the_shortest_is_visible() {
        let bars = [1, 0, 400].map(|count| Bar {
            from: 0.0,
            to: 1.0,
            count,
        });
        let text = draw(&bars);
        let columns: Vec<usize> = text.lines().map(|line| line.matches('█').count()).collect();
        assert_eq!(columns, [1, 0, MAX_COLUMNS]);
    }
}
