//! Draws the `viaduct top` screen, which needs at least 80 columns. With 140 columns or more, the
//! tables of drops and unhealthy peers appear beside the table of pods.

use std::time::Instant;

use ratatui::Frame;
use ratatui::crossterm::event::KeyCode;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Modifier, Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Paragraph, Row, Table, Wrap};
use viaduct_api::status::WorkerState;
use viaduct_daemon::report::{AgentSnapshot, DirectionRate, NodeRates, TrafficRates};

use super::POLL_INTERVAL;
use super::rows::{SortOrder, sorted_rows};

/// Minimum terminal width for showing tables side by side.
const WIDE_LAYOUT_COLUMNS: u16 = 140;
/// Lines reserved for the pod table: its header and three rows.
const MIN_POD_TABLE_HEIGHT: u16 = 4;
/// Number of [`POLL_INTERVAL`]s without a reply after which the agent is shown as unresponsive.
const MAX_MISSED_POLLS: u32 = 4;

/// The state of the `viaduct top` screen: the latest sample and the view settings.
pub(super) struct Screen {
    last: AgentSnapshot,
    moment: NodeRates,
    last_reply_at: Instant,
    /// The error of the last poll, if it failed.
    poll_error: Option<String>,
    /// Whether the main table lists remote nodes instead of pods.
    show_nodes: bool,
    order: SortOrder,
    reversed: bool,
    /// Index of the first visible row.
    scroll_offset: usize,
    /// Number of table rows that fitted on the screen when it was last drawn.
    page_size: usize,
}

impl Screen {
    pub(super) fn new(first: AgentSnapshot) -> Self {
        Self {
            moment: NodeRates::between(&first, &first),
            last: first,
            last_reply_at: Instant::now(),
            poll_error: None,
            show_nodes: false,
            order: SortOrder::Packets,
            reversed: false,
            scroll_offset: 0,
            page_size: 1,
        }
    }

    /// Updates the rates from a new sample, or records the poll's error.
    pub(super) fn update(&mut self, said: anyhow::Result<AgentSnapshot>) {
        match said {
            Ok(look) => {
                self.moment = NodeRates::between(&self.last, &look);
                self.last = look;
                self.last_reply_at = Instant::now();
                self.poll_error = None;
            }
            Err(error) => self.poll_error = Some(format!("{error:#}")),
        }
    }

    pub(super) fn handle_key(&mut self, key: KeyCode) {
        let order = match key {
            KeyCode::Char('p') => SortOrder::Packets,
            KeyCode::Char('b') => SortOrder::Bits,
            KeyCode::Char('d') => SortOrder::Drops,
            KeyCode::Char('n') => SortOrder::Name,
            KeyCode::Char('o') => {
                (self.show_nodes, self.scroll_offset) = (!self.show_nodes, 0);
                return;
            }
            KeyCode::Char('r') => {
                self.reversed = !self.reversed;
                return;
            }
            _ => return self.scroll(key),
        };
        (self.order, self.scroll_offset) = (order, 0);
    }

    /// Moves the scroll offset. `draw_rates` clamps it to the last page.
    fn scroll(&mut self, key: KeyCode) {
        self.scroll_offset = match key {
            KeyCode::Down | KeyCode::Char('j') => self.scroll_offset.saturating_add(1),
            KeyCode::Up | KeyCode::Char('k') => self.scroll_offset.saturating_sub(1),
            KeyCode::PageDown | KeyCode::Char(' ') => {
                self.scroll_offset.saturating_add(self.page_size)
            }
            KeyCode::PageUp => self.scroll_offset.saturating_sub(self.page_size),
            KeyCode::Home => 0,
            KeyCode::End => usize::MAX,
            _ => self.scroll_offset,
        };
    }

    pub(super) fn draw(&mut self, frame: &mut Frame<'_>) {
        let area = frame.area();
        let headline = self.headline();
        let long = headline.width() > usize::from(area.width);
        let head = [1, if long { 2 } else { 1 }, 1, 1, 1, 1, 1].map(Constraint::Length);
        let parts = head.into_iter().chain([Constraint::Min(0)]);
        let [title, problem, traffic, shares, workers, peers, _, rest] =
            Layout::vertical(parts).areas(area);
        frame.render_widget(self.title(), title);
        frame.render_widget(Paragraph::new(headline).wrap(Wrap { trim: true }), problem);
        frame.render_widget(labeled_line("traffic", &self.traffic()), traffic);
        frame.render_widget(
            labeled_line("datapath", &self.moment.datapaths.shares()),
            shares,
        );
        frame.render_widget(labeled_line("workers", &self.workers()), workers);
        frame.render_widget(labeled_line("peers", &self.peers()), peers);
        let [tables, keys] =
            Layout::vertical([Constraint::Min(0), Constraint::Length(1)]).areas(rest);
        let other = if self.show_nodes {
            "pods"
        } else {
            "other nodes"
        };
        let help =
            format!("q quit  o {other}  p packets  b bits  d drops  n name  r reverse  arrows");
        frame.render_widget(Line::from(help).reversed(), keys);
        if area.width < WIDE_LAYOUT_COLUMNS {
            // Drops get at most a third of the height, and pods get the rest.
            let drops = u16::try_from(self.moment.drops.len()).unwrap_or(u16::MAX);
            let room = (tables.height / 3).min(tables.height.saturating_sub(MIN_POD_TABLE_HEIGHT));
            let drops = drops.saturating_add(1).min(room);
            let parts = [Constraint::Min(0), Constraint::Length(drops)];
            let [pods, drops] = Layout::vertical(parts).areas(tables);
            self.draw_rates(frame, pods);
            self.draw_drops(frame, drops);
            return;
        }
        let parts = [
            Constraint::Fill(3),
            Constraint::Length(2),
            Constraint::Fill(2),
        ];
        let [pods, _, beside] = Layout::horizontal(parts).areas(tables);
        let [drops, nodes] = Layout::vertical([Constraint::Fill(1); 2]).areas(beside);
        self.draw_rates(frame, pods);
        self.draw_drops(frame, drops);
        self.draw_nodes(frame, nodes);
    }

    /// Describes how long the agent has been unresponsive, with the error if one is known. Returns
    /// `None` if the agent is responding.
    fn outage_text(&self) -> Option<String> {
        let silent = self.last_reply_at.elapsed();
        let long = silent > POLL_INTERVAL * MAX_MISSED_POLLS;
        let why = self.poll_error.as_ref().map(|why| format!(": {why}"));
        (long || why.is_some())
            .then(|| format!("for {} s{}", silent.as_secs(), why.unwrap_or_default()))
    }

    fn title(&self) -> Line<'_> {
        let state = match (self.outage_text(), self.moment.ready) {
            (Some(_), _) => " NO RESPONSE ".red(),
            (None, false) => " NOT READY ".red(),
            (None, true) => " ready ".green(),
        };
        let NodeRates { node, version, .. } = &self.moment;
        let version = format!(" viaduct {version}");
        Line::from(vec![
            node.as_str().bold(),
            " ".into(),
            state.bold(),
            version.into(),
        ])
    }

    /// Returns the line below the title. If the agent is unresponsive, the line describes the
    /// outage. Otherwise it shows the first problem that the agent reports.
    fn headline(&self) -> Line<'static> {
        if let Some(silence) = self.outage_text() {
            return Line::from(silence.red());
        }
        match &self.moment.problems[..] {
            [] => Line::from("no problems"),
            [one] => Line::from(format!("problem: {one}").yellow()),
            [first, others @ ..] => {
                let text = format!("problem 1 of {}: {first}", others.len() + 1);
                Line::from(text.yellow())
            }
        }
    }

    fn traffic(&self) -> String {
        let TrafficRates { from, to, .. } = self.moment.underlay;
        let rate = |DirectionRate { packets, bits }| {
            format!(
                "{} packets/s, {} bit/s",
                format_si(packets),
                format_si(bits)
            )
        };
        format!("from other nodes {}; to them {}", rate(from), rate(to))
    }

    fn workers(&self) -> String {
        let workers = self.moment.workers.iter().enumerate();
        let worker = workers.map(|(number, it)| match it.state {
            WorkerState::Alive => format!(
                "{number}: {} % {} packets/s",
                it.load,
                format_si(it.packets)
            ),
            state => format!("{number}: {state}"),
        });
        worker.collect::<Vec<_>>().join("   ")
    }

    fn peers(&self) -> String {
        let bad: Vec<_> = self.unhealthy_nodes().map(|(name, _)| name).collect();
        let known = self.moment.peers;
        match &bad[..] {
            [] if known == 0 => "none known".to_owned(),
            [] => format!("{known}, all healthy"),
            bad => format!("{known}, with a problem: {}", bad.join(", ")),
        }
    }

    /// Returns the name and problem of each unhealthy node.
    fn unhealthy_nodes(&self) -> impl Iterator<Item = (&str, &str)> {
        let nodes = self.moment.nodes.iter();
        nodes.filter_map(|it| Some((&*it.name, it.problem.as_deref()?)))
    }

    fn draw_rates(&mut self, frame: &mut Frame<'_>, area: Rect) {
        self.page_size = usize::from(area.height).saturating_sub(1).max(1);
        let (count, what, beside) = if self.show_nodes {
            (self.moment.nodes.len(), "OTHER NODES", "ADDRESS")
        } else {
            (self.moment.pods.len(), "PODS", "INTERFACE")
        };
        self.scroll_offset = self.scroll_offset.min(count.saturating_sub(self.page_size));
        let last = (self.scroll_offset + self.page_size).min(count);
        let range = if last - self.scroll_offset < count {
            format!("{what} {}-{last} of {count}", self.scroll_offset + 1)
        } else {
            format!("{count} {what}")
        };
        let title = format!("{range} by {}", self.order.name());
        let wide = area.width >= 100;
        // The name gets the width left by the other columns and their separators.
        let others = if wide { 7 + 16 + 5 * 10 } else { 7 + 5 * 9 };
        let name = usize::from(area.width.saturating_sub(others)).max(10);
        let numbers = |it: [String; 5]| {
            it.map(|it| {
                if wide {
                    format!("{it:>9}")
                } else {
                    format!("{it:>8}")
                }
            })
        };
        let row = |first: &str, beside: &str, state: &str, rest: [String; 5]| {
            let beside = wide.then(|| beside.to_owned());
            let begin = [elide_middle(first, name), state.to_owned()];
            Row::new(begin.into_iter().chain(beside).chain(numbers(rest)))
        };
        let titles = ["FROM pps", "FROM bps", "TO pps", "TO bps", "DROPS/s"].map(str::to_owned);
        let sorted = sorted_rows(&self.moment, self.show_nodes, self.order, self.reversed);
        let sorted = sorted
            .into_iter()
            .skip(self.scroll_offset)
            .take(self.page_size);
        let rows = sorted.map(|it| {
            let rates = it.traffic.map(|TrafficRates { from, to, drops }| {
                [from.packets, from.bits, to.packets, to.bits, drops].map(format_si)
            });
            let rates = rates.unwrap_or_else(|| ["-"; 5].map(str::to_owned));
            let row = row(it.name, it.detail, it.state, rates);
            if it.is_unhealthy { row.red() } else { row }
        });
        let name = u16::try_from(name).unwrap_or(u16::MAX);
        let widths = if wide {
            vec![name, 6, 15, 9, 9, 9, 9, 9]
        } else {
            vec![name, 6, 8, 8, 8, 8, 8]
        };
        let table = Table::new(rows, widths)
            .header(row(&title, beside, "STATE", titles).style(header_style()));
        frame.render_widget(table, area);
    }

    fn draw_drops(&self, frame: &mut Frame<'_>, area: Rect) {
        let title = if self.moment.drops.is_empty() {
            "NO DROPS"
        } else {
            "DROPS"
        };
        let header = [title, "  PER s", "   TOTAL", "MOSTLY AT"];
        let rows = self.moment.drops.iter().map(|it| {
            let (rate, packets) = (format_si(it.rate), format_si(it.packets));
            let row = Row::new([
                it.reason.clone(),
                format!("{rate:>7}"),
                format!("{packets:>8}"),
                it.top_interface.clone(),
            ]);
            if it.rate > 0 { row.yellow() } else { row }
        });
        let widths = [
            Constraint::Length(26),
            Constraint::Length(7),
            Constraint::Length(8),
            Constraint::Fill(1),
        ];
        frame.render_widget(
            Table::new(rows, widths).header(Row::new(header).style(header_style())),
            area,
        );
    }

    fn draw_nodes(&self, frame: &mut Frame<'_>, area: Rect) {
        let rows = self.unhealthy_nodes();
        let rows = rows.map(|(name, problem)| Row::new([name, problem]).yellow());
        let header = Row::new(["PEERS WITH A PROBLEM", ""]).style(header_style());
        let widths = [Constraint::Length(26), Constraint::Fill(1)];
        frame.render_widget(Table::new(rows, widths).header(header), area);
    }
}

fn header_style() -> Style {
    Style::new().add_modifier(Modifier::BOLD | Modifier::UNDERLINED)
}

fn labeled_line<'a>(title: &'a str, text: &str) -> Line<'a> {
    Line::from(vec![
        format!("{title:9}").bold(),
        Span::from(text.to_owned()),
    ])
}

/// Formats a number with an SI suffix. The result has at most five characters for values up to
/// 10^15.
fn format_si(number: u64) -> String {
    let mut rest = number;
    let mut unit = 1;
    let mut units = ["", "k", "M", "G", "T"].into_iter();
    while rest >= 10_000 && units.len() > 1 {
        units.next();
        rest /= 1000;
        unit *= 1000;
    }
    let name = units.next().unwrap_or_default();
    if unit > 1 && rest < 100 {
        return format!("{rest}.{}{name}", number % unit * 10 / unit);
    }
    format!("{rest}{name}")
}

/// Shortens a name to `width` characters by eliding the middle. The end of the name is kept,
/// because the pods of one workload differ only in their suffix.
fn elide_middle(name: &str, width: usize) -> String {
    let count = name.chars().count();
    if count <= width {
        return name.to_owned();
    }
    let room = width.saturating_sub(2);
    let end = room / 3;
    let begin: String = name.chars().take(room - end).collect();
    let end: String = name.chars().skip(count - end).collect();
    format!("{begin}..{end}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_names_fit() {
        for (number, text) in [
            (0, "0"),
            (9_999, "9999"),
            (10_000, "10.0k"),
            (99_990, "99.9k"),
            (123_456, "123k"),
            (9_999_999, "9999k"),
            (10_500_000, "10.5M"),
            (1_000_000_000_000, "1000G"),
        ] {
            assert_eq!(format_si(number), text);
        }
        assert_eq!(elide_middle("shop/web", 8), "shop/web");
        assert_eq!(
            elide_middle("shop/web-5f6d7c8b9-x2k9f", 14),
            "shop/web..2k9f"
        );
    }
}
