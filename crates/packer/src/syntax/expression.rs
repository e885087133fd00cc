//! Parses expressions: operators, traversals, terms and `for`.

use super::parser::HclParser;
use super::text;
use super::{BinaryOperator, ExprKind, ForExpr, HclExpr, SplatAccess, UnaryOperator};
use crate::problem::ErrorReported;
use crate::value::HclNumber;

impl HclParser<'_> {
    /// Any expression.
    pub(super) fn expression(&mut self) -> Result<HclExpr, ErrorReported> {
        let start = self.at;
        let condition = self.binary(0)?;
        self.skip_whitespace();
        if !self.take("?") {
            return Ok(condition);
        }
        self.within(self.across, |parser| {
            parser.skip_whitespace();
            let then = parser.expression()?;
            parser.skip_whitespace();
            if !parser.take(":") {
                return Err(parser.unexpected("`:` and the false result of the conditional"));
            }
            parser.skip_whitespace();
            let otherwise = parser.expression()?;
            let three = Box::new([condition, then, otherwise]);
            parser.finish_expr(ExprKind::Conditional(three), start)
        })
    }

    /// Builds an expression that started at `start`. Fails if it is nested too deeply.
    pub(super) fn finish_expr(
        &mut self,
        kind: ExprKind,
        start: usize,
    ) -> Result<HclExpr, ErrorReported> {
        let expr = HclExpr::new(kind, self.span(start));
        if expr.is_too_high() {
            return Err(
                self.syntax_error(start, "this expression is too long; split it with `locals`")
            );
        }
        Ok(expr)
    }

    /// Operators that bind at least as strongly as `least`.
    fn binary(&mut self, least: u8) -> Result<HclExpr, ErrorReported> {
        let start = self.at;
        let mut left = self.unary()?;
        loop {
            self.skip_whitespace();
            let Some((token, operator, strength)) = leading_operator(self.rest()) else {
                return Ok(left);
            };
            if strength < least {
                return Ok(left);
            }
            self.at += token.len();
            self.skip_whitespace();
            let right = self.binary(strength + 1)?;
            let kind = ExprKind::Binary(operator, Box::new(left), Box::new(right));
            left = self.finish_expr(kind, start)?;
        }
    }

    fn unary(&mut self) -> Result<HclExpr, ErrorReported> {
        let start = self.at;
        let operator = match self.peek() {
            Some(b'!') => UnaryOperator::Not,
            Some(b'-') => UnaryOperator::Minus,
            _ => return self.traversal(),
        };
        self.at += 1;
        self.skip_whitespace();
        let of = self.within(self.across, Self::unary)?;
        self.finish_expr(ExprKind::Unary(operator, Box::new(of)), start)
    }

    /// A term with its accessors: `a.b[0].*.c`.
    fn traversal(&mut self) -> Result<HclExpr, ErrorReported> {
        let start = self.at;
        let mut value = self.term()?;
        loop {
            // A dot or bracket follows immediately, or after newlines where those are
            // insignificant.
            let before = self.at;
            self.skip_whitespace();
            let kind = match self.peek() {
                Some(b'.') if !self.rest().starts_with("...") => {
                    self.at += 1;
                    self.skip_whitespace();
                    if self.take("*") {
                        let then = self.splat_accessors(false)?;
                        ExprKind::Splat(Box::new(value), then)
                    } else if let Some(name) = self.identifier() {
                        ExprKind::Field(Box::new(value), name.to_owned())
                    } else if let Some(index) = self.digits() {
                        ExprKind::Index(Box::new(value), Box::new(index))
                    } else {
                        return Err(self.unexpected("a name after the dot"));
                    }
                }
                Some(b'[') => {
                    self.at += 1;
                    if self.star_alone() {
                        let then = self.splat_accessors(true)?;
                        ExprKind::Splat(Box::new(value), then)
                    } else {
                        let by = self.index()?;
                        ExprKind::Index(Box::new(value), Box::new(by))
                    }
                }
                _ => {
                    self.at = before;
                    return Ok(value);
                }
            };
            value = self.finish_expr(kind, start)?;
        }
    }

    /// `*]` after an opening bracket.
    fn star_alone(&mut self) -> bool {
        let before = self.at;
        let is_match = self.within(true, |parser| {
            parser.skip_whitespace();
            let star = parser.take("*");
            parser.skip_whitespace();
            Ok(star && parser.take("]"))
        });
        let is_match = is_match == Ok(true);
        if !is_match {
            self.at = before;
        }
        is_match
    }

    /// `expression]` after an opening bracket.
    fn index(&mut self) -> Result<HclExpr, ErrorReported> {
        self.within(true, |parser| {
            parser.skip_whitespace();
            let by = parser.expression()?;
            parser.skip_whitespace();
            if !parser.take("]") {
                return Err(parser.unexpected("`]`"));
            }
            Ok(by)
        })
    }

    /// The accessors applied to each item of a splat. The dot form allows only names.
    fn splat_accessors(&mut self, full: bool) -> Result<Vec<SplatAccess>, ErrorReported> {
        let mut then = Vec::new();
        loop {
            if self.peek() == Some(b'.') && !self.rest().starts_with("...") {
                let before = self.at;
                self.at += 1;
                if let Some(name) = self.identifier() {
                    then.push(SplatAccess::Field(name.to_owned()));
                } else if let Some(index) = self.digits() {
                    then.push(SplatAccess::Index(index));
                } else {
                    // Another star: a splat of the splat.
                    self.at = before;
                    return Ok(then);
                }
            } else if full && self.peek() == Some(b'[') {
                let before = self.at;
                self.at += 1;
                if self.star_alone() {
                    self.at = before;
                    return Ok(then);
                }
                then.push(SplatAccess::Index(self.index()?));
            } else {
                return Ok(then);
            }
        }
    }

    /// An unsigned integer, as in `a.0`.
    fn digits(&mut self) -> Option<HclExpr> {
        let start = self.at;
        while self.peek().is_some_and(|byte| byte.is_ascii_digit()) {
            self.at += 1;
        }
        let number = self.text[start..self.at].parse::<i64>().ok()?;
        Some(HclExpr::new(
            ExprKind::Number(HclNumber::Whole(number)),
            self.span(start),
        ))
    }

    fn term(&mut self) -> Result<HclExpr, ErrorReported> {
        let start = self.at;
        match self.peek() {
            Some(b'(') => {
                self.at += 1;
                self.within(true, |parser| {
                    parser.skip_whitespace();
                    let inner = parser.expression()?;
                    parser.skip_whitespace();
                    if !parser.take(")") {
                        return Err(parser.unexpected("`)`"));
                    }
                    Ok(inner)
                })
            }
            Some(b'[') => {
                self.at += 1;
                self.within(true, |parser| parser.list(start))
            }
            Some(b'{') => {
                self.at += 1;
                self.within(false, |parser| parser.object(start))
            }
            Some(b'"') => {
                let parts = text::parse_quoted_string(self)?;
                self.finish_expr(ExprKind::Template(parts), start)
            }
            Some(b'<') if self.rest().starts_with("<<") => {
                let parts = text::parse_heredoc(self)?;
                self.finish_expr(ExprKind::Template(parts), start)
            }
            Some(b'0'..=b'9') => self.number(),
            _ => self.word(),
        }
    }

    fn number(&mut self) -> Result<HclExpr, ErrorReported> {
        let start = self.at;
        let digits = |parser: &mut Self| {
            while parser.peek().is_some_and(|byte| byte.is_ascii_digit()) {
                parser.at += 1;
            }
        };
        digits(self);
        let bytes = self.text.as_bytes();
        let digit_at = |at: usize| bytes.get(at).is_some_and(u8::is_ascii_digit);
        if self.peek() == Some(b'.') && digit_at(self.at + 1) {
            self.at += 1;
            digits(self);
        }
        if matches!(self.peek(), Some(b'e' | b'E')) {
            let signed = matches!(bytes.get(self.at + 1), Some(b'+' | b'-'));
            if digit_at(self.at + 1 + usize::from(signed)) {
                self.at += 1 + usize::from(signed);
                digits(self);
            }
        }
        match HclNumber::parse(&self.text[start..self.at]) {
            Some(number) => self.finish_expr(ExprKind::Number(number), start),
            None => Err(self.syntax_error(start, "this number cannot be represented")),
        }
    }

    /// A name, a keyword or a call.
    fn word(&mut self) -> Result<HclExpr, ErrorReported> {
        let start = self.at;
        let Some(name) = self.identifier() else {
            if self.peek() == Some(b'\'') {
                self.at += 1;
                let hint = "put strings in double quotes";
                return Err(self.syntax_error_with_hint(
                    start,
                    "a string cannot begin with `'`",
                    Some(hint),
                ));
            }
            return Err(self.unexpected("a value"));
        };
        let kind = match name {
            "null" => ExprKind::Null,
            "true" => ExprKind::Bool(true),
            "false" => ExprKind::Bool(false),
            _ if self.peek() == Some(b'(') => {
                self.at += 1;
                self.within(true, |parser| parser.arguments(name))?
            }
            _ => ExprKind::Name(name.to_owned()),
        };
        self.finish_expr(kind, start)
    }

    fn arguments(&mut self, name: &str) -> Result<ExprKind, ErrorReported> {
        let mut arguments = Vec::new();
        let mut spread = false;
        loop {
            self.skip_whitespace();
            if self.take(")") {
                break;
            }
            if spread {
                return Err(self.unexpected("`)` after `...`"));
            }
            arguments.push(self.expression()?);
            self.skip_whitespace();
            spread = self.take("...");
            self.skip_whitespace();
            if !self.take(",") && self.peek() != Some(b')') {
                return Err(self.unexpected("`,` or `)`"));
            }
        }
        Ok(ExprKind::Call {
            name: name.to_owned(),
            arguments,
            spread,
        })
    }

    /// Consumes the `for` keyword if a `for` expression starts here.
    fn begins_for(&mut self) -> bool {
        let before = self.at;
        if self.identifier() == Some("for") && matches!(self.peek(), Some(b' ' | b'\t' | b'\n')) {
            return true;
        }
        self.at = before;
        false
    }

    fn list(&mut self, start: usize) -> Result<HclExpr, ErrorReported> {
        self.skip_whitespace();
        if self.begins_for() {
            return self.comprehension(start, false);
        }
        let mut items = Vec::new();
        loop {
            self.skip_whitespace();
            if self.take("]") {
                return self.finish_expr(ExprKind::List(items), start);
            }
            items.push(self.expression()?);
            self.skip_whitespace();
            if !self.take(",") && self.peek() != Some(b']') {
                return Err(self.unexpected("`,` or `]`"));
            }
        }
    }

    fn object(&mut self, start: usize) -> Result<HclExpr, ErrorReported> {
        self.skip_separators();
        if self.begins_for() {
            self.across = true;
            return self.comprehension(start, true);
        }
        let mut items = Vec::new();
        loop {
            self.skip_separators();
            if self.take("}") {
                return self.finish_expr(ExprKind::Object(items), start);
            }
            let key = self.key()?;
            self.skip_whitespace();
            if !self.take("=") && !self.take(":") {
                return Err(self.unexpected("`=` and a value for this key"));
            }
            self.skip_whitespace();
            let value = self.expression()?;
            items.push((key, value));
            self.skip_whitespace();
            if !self.take(",") && !matches!(self.peek(), Some(b'}' | b'\n')) {
                return Err(self.unexpected("`,`, a new line or `}`"));
            }
        }
    }

    /// A bare word is a text; anything else is an expression.
    fn key(&mut self) -> Result<HclExpr, ErrorReported> {
        let start = self.at;
        if let Some(name) = self.identifier() {
            let span = self.span(start);
            self.skip_whitespace();
            if matches!(self.peek(), Some(b'=' | b':')) && !self.rest().starts_with("==") {
                return Ok(HclExpr::text(name, span));
            }
            self.at = start;
        }
        self.binary(0)
    }

    /// The rest of a `for` expression, up to the closing bracket.
    fn comprehension(&mut self, start: usize, object: bool) -> Result<HclExpr, ErrorReported> {
        let (key_name, value_name, items) = self.for_head()?;
        self.skip_whitespace();
        if !self.take(":") {
            return Err(self.unexpected("`:` and the result of the `for` expression"));
        }
        self.skip_whitespace();
        let mut value = self.expression()?;
        let mut key = None;
        self.skip_whitespace();
        if object {
            if !self.take("=>") {
                return Err(self.unexpected("`=>` and a value for this key"));
            }
            self.skip_whitespace();
            key = Some(std::mem::replace(&mut value, self.expression()?));
            self.skip_whitespace();
        }
        let grouped = object && self.take("...");
        self.skip_whitespace();
        let mut condition = None;
        let before = self.at;
        if self.identifier() == Some("if") {
            self.skip_whitespace();
            condition = Some(self.expression()?);
            self.skip_whitespace();
        } else {
            self.at = before;
        }
        let close = if object { "}" } else { "]" };
        if !self.take(close) {
            return Err(self.unexpected(if object { "`}`" } else { "`]`" }));
        }
        let kind = ExprKind::For(Box::new(ForExpr {
            key_name,
            value_name,
            items,
            key,
            value,
            condition,
            grouped,
        }));
        self.finish_expr(kind, start)
    }

    /// `k, v in items`
    pub(super) fn for_head(&mut self) -> Result<(Option<String>, String, HclExpr), ErrorReported> {
        self.skip_whitespace();
        let Some(first) = self.identifier() else {
            return Err(self.unexpected("a name after `for`"));
        };
        self.skip_whitespace();
        let (key, value) = if self.take(",") {
            self.skip_whitespace();
            match self.identifier() {
                Some(second) => (Some(first.to_owned()), second.to_owned()),
                None => return Err(self.unexpected("a second name after the comma")),
            }
        } else {
            (None, first.to_owned())
        };
        self.skip_whitespace();
        let before = self.at;
        if self.identifier() != Some("in") {
            self.at = before;
            return Err(self.unexpected("`in`"));
        }
        self.skip_whitespace();
        Ok((key, value, self.expression()?))
    }
}

/// The operator at the start of a text, and its precedence.
fn leading_operator(rest: &str) -> Option<(&'static str, BinaryOperator, u8)> {
    const OPERATORS: [(&str, BinaryOperator, u8); 13] = [
        ("||", BinaryOperator::Or, 0),
        ("&&", BinaryOperator::And, 1),
        ("==", BinaryOperator::Equal, 2),
        ("!=", BinaryOperator::NotEqual, 2),
        ("<=", BinaryOperator::LessOrEqual, 3),
        (">=", BinaryOperator::GreaterOrEqual, 3),
        ("<", BinaryOperator::Less, 3),
        (">", BinaryOperator::Greater, 3),
        ("+", BinaryOperator::Add, 4),
        ("-", BinaryOperator::Subtract, 4),
        ("*", BinaryOperator::Multiply, 5),
        ("/", BinaryOperator::Divide, 5),
        ("%", BinaryOperator::Remainder, 5),
    ];
    OPERATORS
        .into_iter()
        .find(|(token, ..)| rest.starts_with(token))
}
