"""Count what the input has, but the dataset does not: whole files, rows above a header, and records without text."""

from collections.abc import Iterable

from pydantic import BaseModel

from data.meta import Text
from data.prepare.names import is_description, is_picture, kind_of

# The reasons to leave out a file, other than its extension.
HIDDEN = "hidden"
HELD_OUT = "named as held out"
UNREADABLE = "unreadable"
DESCRIPTION = "READMEs, licenses or metadata"

_MAX_LISTED_REASONS = 10


class _Files(BaseModel):
    first: Text = ""
    count: int = 0
    n_bytes: int = 0

    def add(self, other: _Files) -> None:
        self.first = self.first or other.first
        self.count += other.count
        self.n_bytes += other.n_bytes


class Omissions(BaseModel, validate_assignment=True):
    """What has been left out so far. The worker processes find a part of it, and store that with their tokens.

    Attributes:
        input_bytes: the size of all files, read or not. An archive's files count in place of the archive.
        files: those that are not read, by the reason, other than pictures.
        pictures: those that are not read. They are no text, so they count in no share.
        titles: which rows are skipped in the first of the n_titled tables that have rows above their header.
        n_without_text: the number of records whose text is null, or an empty or missing cell.
    """

    input_bytes: int = 0
    files: dict[Text, _Files] = {}
    pictures: _Files = _Files()
    titles: Text = ""
    n_titled: int = 0
    n_without_text: int = 0

    def add_file(self, path: str, n_bytes: int, reason: str | None = None) -> None:
        """Count a file that is not read. By default, its name gives the reason."""
        file = _Files(first=path, count=1, n_bytes=n_bytes)
        if is_picture(path):
            self.pictures.add(file)
            return

        if reason is None:
            reason = DESCRIPTION if is_description(path) else kind_of(path)[0] or "without an extension"
        self.files.setdefault(reason, _Files()).add(file)

    def add_titles(self, path: str, lines: range, first_row: str) -> None:
        """Count a table whose header follows a title or comments in these lines."""
        where = f"line {lines[0]}" if len(lines) == 1 else f"lines {lines[0]} to {lines[-1]}"
        self.titles = self.titles or f"{path}, {where}, beginning with {first_row[:40]!r}"
        self.n_titled += 1

    @classmethod
    def total(cls, parts: Iterable[Omissions]) -> Omissions:
        """Return the sum of several counts."""
        total = cls()
        for part in parts:
            total.input_bytes += part.input_bytes
            total.pictures.add(part.pictures)
            total.titles = total.titles or part.titles
            total.n_titled += part.n_titled
            total.n_without_text += part.n_without_text
            for reason, files in part.files.items():
                total.files.setdefault(reason, _Files()).add(files)
        return total

    def describe(self) -> list[str]:
        """Return the lines for the summary, one for each kind of omission that has occurred."""
        lines: list[str] = []
        if self.files:
            lines.append(self._describe_files())
        if self.pictures.count:
            lines.append(f"Pictures left out: {self.pictures.count:,}, such as {self.pictures.first}")
        if self.n_titled:
            others = f", and those of {self.n_titled - 1:,} more table(s)" if self.n_titled > 1 else ""
            lines.append(f"Rows skipped above the header: {self.titles}{others}")
        if self.n_without_text:
            lines.append(f"Records left out because their text is empty or missing: {self.n_without_text:,}")
        return lines

    def _describe_files(self) -> str:
        by_size = sorted(self.files.items(), key=lambda item: item[1].n_bytes, reverse=True)
        phrases: list[str] = []
        for reason, files in by_size[:_MAX_LISTED_REASONS]:
            example = f", such as {files.first}" if reason in (HELD_OUT, UNREADABLE, DESCRIPTION) else ""
            phrases.append(f"{files.count:,} {reason} ({self._format_share(files.n_bytes)}{example})")
        if n_others := sum(files.count for _, files in by_size[_MAX_LISTED_REASONS:]):
            phrases.append(f"{n_others:,} others")

        count = sum(files.count for files in self.files.values())
        share = self._format_share(sum(files.n_bytes for files in self.files.values()))
        return (
            f"Files left out: {count:,}, with {share} of the input's bytes, not counting pictures: {'; '.join(phrases)}"
        )

    def _format_share(self, n_bytes: int) -> str:
        return format_share(n_bytes, self.input_bytes - self.pictures.n_bytes)


def format_share(n_bytes: int, total_bytes: int) -> str:
    share = n_bytes / max(1, total_bytes)
    return "<0.1%" if share < 0.001 else f"{share:.1%}"
