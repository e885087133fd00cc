FROM accounts
COPY --chown=app:staff dir /named
COPY --chown=12:34 a.txt /numbers/deep/
COPY --chown=56 a.txt /number
COPY --chown=app a.txt /name
