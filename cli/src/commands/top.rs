//! `atmctl top`: a live terminal view of the active ATM and the traffic to each server.

use std::io::{self, IsTerminal};
use std::net::SocketAddr;
use std::time::Duration;

use proto::admin::v1;
use proto::admin::v1::assessment::Level;
use proto::admin::v1::health::Severity;
use ratatui::crossterm::event::{self, KeyCode, KeyModifiers};
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Block, Paragraph, RenderDirection, Sparkline, Wrap};
use ratatui::{DefaultTerminal, Frame};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::sleep;

use super::check;
use super::shares::{self, format_rate};
use crate::args::Global;
use crate::client;
use crate::error::CliError;
use crate::output::printable;

const ASK_EVERY: Duration = Duration::from_secs(1);
/// The timeout of each poll, which bounds how stale the screen can be. It must exceed the 2 s that
/// a backup waits for an unresponsive leader.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const KEYS_EVERY: Duration = Duration::from_millis(50);

type Screen = Result<(v1::GetStatusResponse, v1::GetTrafficResponse), CliError>;

pub(super) async fn run(global: &Global) -> Result<(), CliError> {
    if !io::stdout().is_terminal() {
        return Err(CliError::Usage(
            "top needs a terminal: scripts use `atmctl status`".to_owned(),
        ));
    }
    let (sender, views) = watch::channel(Ok(fetch(global).await?));
    let follow = async {
        loop {
            sleep(ASK_EVERY).await;
            let _older = sender.send_replace(fetch(global).await);
        }
    };
    let mut terminate = signal(SignalKind::terminate()).map_err(CliError::Runtime)?;
    let terminal = ratatui::try_init().map_err(CliError::Output)?;
    let ended = tokio::select! {
        ended = show(terminal, views, global) => ended,
        _ = terminate.recv() => Ok(()),
        never = follow => never,
    };
    ratatui::restore();
    ended.map_err(CliError::Output)
}

async fn fetch(global: &Global) -> Screen {
    client::read_within(global, RESPONSE_TIMEOUT, async |mut admin| {
        let status = admin.get_status(v1::GetStatusRequest::default()).await?;
        let traffic = admin.get_traffic(v1::GetTrafficRequest::default()).await?;
        Ok((status.into_inner(), traffic.into_inner()))
    })
    .await
}

async fn show(
    mut terminal: DefaultTerminal,
    mut views: watch::Receiver<Screen>,
    global: &Global,
) -> io::Result<()> {
    let mut scroll = 0_u16;
    loop {
        // Erase any "trying the next endpoint" message that was written to stderr.
        if global.endpoints.len() > 1 {
            terminal.clear()?;
        }
        terminal.draw(|frame| {
            draw(frame, &views.borrow_and_update(), &mut scroll);
            if !global.color.on_stdout() {
                let all = frame.area();
                frame.buffer_mut().set_style(all, Color::Reset);
            }
        })?;
        while !event::poll(Duration::ZERO)? && !views.has_changed().unwrap_or(false) {
            sleep(KEYS_EVERY).await;
        }
        if event::poll(Duration::ZERO)?
            && let Some(key) = event::read()?.as_key_press_event()
        {
            match (key.code, key.modifiers) {
                (KeyCode::Char('q') | KeyCode::Esc, _)
                | (KeyCode::Char('c'), KeyModifiers::CONTROL) => return Ok(()),
                (KeyCode::Down, _) => scroll = scroll.saturating_add(1),
                (KeyCode::Up, _) => scroll = scroll.saturating_sub(1),
                _ => {}
            }
        }
    }
}

fn draw(frame: &mut Frame<'_>, view: &Screen, scroll: &mut u16) {
    let [above, below] =
        Layout::vertical([Constraint::Fill(1), Constraint::Length(5)]).areas(frame.area());
    let lines = match view {
        Ok((status, traffic)) => {
            let connections = traffic
                .samples
                .iter()
                .rev()
                .map(|sample| sample.connections);
            let last = traffic.samples.last().cloned().unwrap_or_default();
            let bits = 8.0 * (last.bytes_in_per_second + last.bytes_out_per_second);
            let title = format!(
                " {} connections, {:.0} new per second, {}bit/s ",
                status.connections,
                last.opened_per_second,
                format_rate(bits)
            );
            let plot = Sparkline::default()
                .data(connections.take(below.width.into()))
                .direction(RenderDirection::RightToLeft);
            frame.render_widget(plot.cyan().block(Block::bordered().title(title)), below);
            [
                atms(status),
                services(status, &traffic.paths),
                servers(status, &traffic.paths),
                status
                    .notices
                    .iter()
                    .rev()
                    .map(|notice| line(notice, None).yellow())
                    .collect(),
            ]
            .join(&Line::default())
        }
        Err(failure) => vec![line("", Some(&failure.to_string()))],
    };
    let rows =
        |line: &Line<'_>| 1 + line.width() / usize::from(above.width.saturating_sub(2).max(1));
    *scroll = u16::try_from(lines.iter().map(rows).sum::<usize>() - 1)
        .unwrap_or(u16::MAX)
        .min(*scroll);
    let text = Paragraph::new(lines)
        .wrap(Wrap { trim: false })
        .scroll((*scroll, 0));
    frame.render_widget(
        text.block(Block::bordered().title_bottom(" q: quit, ↑↓: scroll ")),
        above,
    );
}

fn atms(status: &v1::GetStatusResponse) -> Vec<Line<'static>> {
    let v1::GetStatusResponse { config_version, .. } = status;
    let head = match &status.active {
        Some(atm) => line(
            &format!("{atm} is active, with version {config_version}"),
            None,
        )
        .green(),
        None if !status.heard_active.is_empty() => {
            line(&status.heard_active, Some(" serves, but cannot be asked"))
        }
        None if status.is_cut_off() => line("", Some("No ATM is known to be active")),
        None => line("", Some("No ATM is active")),
    };
    let atms = status.atms.iter().map(|atm| {
        let mut shown = shares::if_several(&status.shares).iter();
        let share = shown.find(|share| share.atm == atm.name);
        let share = share.map_or_else(String::new, |share| describe_share(status, share));
        let (name, health) = (&atm.name, atm.health.as_ref());
        with_state(&format!("  {name:<20} "), health, &share)
    });
    let assessment = check::assessment(status);
    let verdict = line(&assessment.line(), None);
    let verdict = match assessment.level() {
        Level::Ok => verdict.green(),
        Level::Warning | Level::Unspecified => verdict.yellow(),
        Level::Critical => verdict.red(),
    };
    [verdict, head.bold()].into_iter().chain(atms).collect()
}

fn describe_share(status: &v1::GetStatusResponse, share: &v1::AtmShare) -> String {
    if !share.error.is_empty() {
        return format!("not counted ({})  ", share.error);
    }
    format!(
        "{:>4} {:>7} open {:>7} packets/s {:>7}bit/s  ",
        shares::percent(&status.shares, share),
        share.connections,
        format_rate(share.packets_per_second),
        format_rate(8.0 * share.bytes_per_second)
    )
}

fn services(status: &v1::GetStatusResponse, paths: &[v1::TrafficPath]) -> Vec<Line<'static>> {
    let services = status
        .virtual_hosts
        .iter()
        .flat_map(|host| &host.services)
        .map(|service| {
            let v1::VirtualServiceStatus {
                vip,
                name,
                connections,
                health,
                ..
            } = service;
            let is_vip = |at: SocketAddr| at.ip().to_string() == *vip;
            let arrow = arrow(paths, |path| {
                path.service == *name && path.vip.parse().is_ok_and(is_vip)
            });
            let text = format!("{arrow} {vip:<16} {name:<10} {connections:>7} open  ");
            with_state(&text, health.as_ref(), "")
        });
    [line("From the clients to the VIPs", None).bold()]
        .into_iter()
        .chain(services)
        .collect()
}

fn servers(status: &v1::GetStatusResponse, paths: &[v1::TrafficPath]) -> Vec<Line<'static>> {
    let title = match shares::if_several(&status.shares).is_empty() {
        true => "From the active ATM to the servers",
        false => "From the ATMs to the servers",
    };
    let mut lines = vec![line(title, None).bold()];
    for server in &status.servers {
        for v1::ServerServiceStatus {
            name,
            connections,
            health,
            ..
        } in &server.services
        {
            let arrow = arrow(paths, |path| {
                path.server == server.name && path.service == *name
            });
            let text = format!(
                "{arrow} {:<16} {name:<10} {connections:>7} open  ",
                server.name
            );
            lines.push(with_state(&text, health.as_ref(), ""));
        }
    }
    lines
}

fn arrow(paths: &[v1::TrafficPath], matches: impl Fn(&&v1::TrafficPath) -> bool) -> String {
    let (mut packets, mut bytes_in, mut bytes_out, mut bypass) = (0.0, 0.0, 0.0, false);
    for path in paths.iter().filter(matches) {
        packets += path.frames_per_second;
        bytes_in += path.bytes_in_per_second;
        bytes_out += path.bytes_out_per_second;
        bypass |= path.replies_bypass;
    }
    let out = match bypass && bytes_out <= 0.0 {
        true => "bypass".to_owned(),
        false => format_rate(8.0 * bytes_out),
    };
    format!(
        "  {:>6} packets/s, bit/s in {:>6} out {out:>6} ─▶",
        format_rate(packets),
        format_rate(8.0 * bytes_in)
    )
}

/// Builds a line with a state between two texts, and its reason at the end.
fn with_state(before: &str, health: Option<&v1::Health>, after: &str) -> Line<'static> {
    let health = health.cloned().unwrap_or_default();
    let text = format!("{before}{:<11}{after} {}", health.word(), health.reason);
    let line = line(text.trim_end(), None);
    match health.severity() {
        Severity::Failed => line.red(),
        Severity::Limited | Severity::Unspecified => line.yellow(),
        Severity::Good | Severity::Spare => line,
    }
}

/// Builds a line of text. If there is a problem, appends it and colours the line red.
fn line(text: &str, problem: Option<&str>) -> Line<'static> {
    let line = Line::from(printable(&[text, problem.unwrap_or_default()].concat()).into_owned());
    if problem.is_some() { line.red() } else { line }
}
