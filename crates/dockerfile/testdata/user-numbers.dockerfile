FROM accounts
RUN mkdir -m 777 /out
USER 4321:99
RUN echo "$(id -u) $(id -g)" > /out/both
USER 4321
RUN echo "$(id -u) $(id -g)" > /out/unknown
USER 1000
RUN echo "$(id -u) $(id -g)" > /out/known
