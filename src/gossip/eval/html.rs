//! A report as one HTML page with curves. The page has no scripts, loads nothing, and contains no
//! text from outside the program.

use super::report::{DurationSpread, EvalReport};

const STYLE: &str = "body{font:16px/1.5 system-ui,sans-serif;max-width:62rem;margin:2rem auto;\
    padding:0 1rem}th{text-align:left;padding-right:2rem}main{display:flex;flex-wrap:wrap;gap:1rem}\
    figure{margin:0;flex:1 1 24rem;max-width:30rem}svg{width:100%;font-size:12px}\
    text{fill:currentColor}line{stroke:#8885}polyline{fill:none;stroke:#2a7ad4;stroke-width:2}";
/// The plot area of a curve, in SVG units.
const LEFT: u64 = 50;
const BOTTOM: u64 = 210;
const WIDTH: u64 = 400;

impl EvalReport {
    /// Returns a page with the figures, and a curve for each distribution.
    #[must_use]
    pub fn to_html(&self) -> String {
        let row = |(title, value)| format!("<tr><th>{title}</th><td>{value}</td></tr>\n");
        let rows = self.figures().map(row).concat();
        let curves: String = self
            .spreads()
            .map(|(title, spread)| curve(title, spread))
            .collect();
        format!(
            "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\">\n\
             <meta name=\"viewport\" content=\"width=device-width\">\n\
             <meta name=\"color-scheme\" content=\"light dark\">\n\
             <title>cellfs gossip eval</title><style>{STYLE}</style>\n\
             <h1>cellfs gossip eval</h1><p>{}</p>\n<table>\n{rows}</table>\n\
             <h2>Share of cases known to all live nodes, by time</h2>\n\
             <main>\n{curves}</main></html>\n",
            self.scenario
        )
    }
}

fn curve(title: &str, spread: &DurationSpread) -> String {
    // Four equal steps, each a multiple of a power of ten.
    let quarter = u64::from(spread.max).div_ceil(4).max(1);
    let step = quarter.next_multiple_of(10_u64.pow(quarter.ilog10()));
    let point = |(percent, ms): (u64, &u32)| {
        let x = LEFT + u64::from(*ms) * WIDTH / (4 * step);
        format!("{x},{} ", BOTTOM - 2 * percent)
    };
    let points: String = (0..).zip(&spread.percentiles).map(point).collect();
    let grid = |n: u64| {
        let x = LEFT + n * WIDTH / 4;
        let y = BOTTOM - n * 50;
        let right = LEFT + WIDTH;
        format!(
            "<line x1=\"{LEFT}\" x2=\"{right}\" y1=\"{y}\" y2=\"{y}\"/>\
             <text x=\"44\" y=\"{y}\" dy=\"4\" text-anchor=\"end\">{} %</text>\
             <text x=\"{x}\" y=\"230\" text-anchor=\"middle\">{} ms</text>",
            n * 25,
            n * step
        )
    };
    let grid: String = (0..=4).map(grid).collect();
    let p50 = spread.p50;
    let p99 = spread.p99;
    let max = spread.max;
    format!(
        "<figure><figcaption><b>{title}</b>: p50 {p50} ms, p99 {p99} ms, max {max} ms</figcaption>\
         <svg viewBox=\"0 0 490 240\" role=\"img\" aria-label=\"{title}\">{grid}\
         <polyline points=\"{points}\"/></svg></figure>\n"
    )
}
