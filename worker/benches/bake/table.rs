//! What was measured, with its bars, in one table.

/// What a value must be.
#[derive(Clone, Copy)]
pub enum Bar {
    AtMost(f64),
    AtLeast(f64),
}

#[derive(Default)]
pub struct Table {
    lines: Vec<String>,
    /// The rows that missed their bars.
    pub missed: Vec<String>,
}

impl Table {
    pub fn row(&mut self, name: &str, value: f64, unit: &str, bar: Option<Bar>) {
        let verdict = bar.map(|bar| {
            let (good, text) = match bar {
                Bar::AtMost(most) => (value <= most, format!("at most {most} {unit}")),
                Bar::AtLeast(least) => (value >= least, format!("at least {least} {unit}")),
            };
            if !good {
                self.missed.push(name.trim().to_owned());
            }
            format!("{}  {text}", if good { "ok  " } else { "MISS" })
        });
        let line = format!(
            "{name:<44} {value:>9.2} {unit:<4} {}",
            verdict.unwrap_or_default()
        );
        println!("{}", line.trim_end());
        self.lines.push(line);
    }

    pub fn missing(&mut self, name: &str, needs: &str) {
        let line = format!("  {name:<42} {:>9}      not checked: needs {needs}", "-");
        println!("{line}");
        self.lines.push(line);
    }

    pub fn print(&self) {
        println!("\n=== bake");
        for line in &self.lines {
            println!("{}", line.trim_end());
        }
    }
}

pub fn median(times: &[f64]) -> f64 {
    let mut sorted = times.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or(f64::NAN)
}
