FROM accounts
USER app
WORKDIR /owned
RUN touch file
