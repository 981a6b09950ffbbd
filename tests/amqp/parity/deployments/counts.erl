%% Runs inside RabbitMQ, whose management API has only sampled counts and cannot tell whether a
%% dead letter is on its way. A client sends a line with a virtual host. Once the node has nothing
%% left to do, it gets a line of JSON: {queue: [ready, unacknowledged, waiting dead letters]}.

%% A TTL of 0 takes a timer of 1 ms, so the node must be idle several times in a row.
AwaitIdle = fun
    Await(0) -> ok;
    Await(Times) ->
        timer:sleep(1),
        case erlang:statistics(total_active_tasks_all) of
            1 -> Await(Times - 1);
            _ -> Await(3)
        end
end.

Count = fun
    (rabbit_classic_queue, Queue) ->
        Items = [messages_ready, messages_unacknowledged],
        [{_, Ready}, {_, Held}] = rabbit_amqqueue:info(Queue, Items),
        [Ready, Held, 0];
    (rabbit_quorum_queue, Queue) ->
        {ok, {_, Overview}, _} = ra:local_query(amqqueue:get_pid(Queue), fun rabbit_fifo:overview/1),
        #{num_ready_messages := Ready, num_checked_out := Held, num_messages := All} = Overview,
        [Ready, Held, All - Ready - Held];
    (rabbit_stream_queue, Queue) ->
        case osiris_counters:overview({osiris_writer, amqqueue:get_name(Queue)}) of
            #{chunks := Chunks, offset := Last} when Chunks > 0 -> [Last + 1, 0, 0];
            _ -> [0, 0, 0]
        end
end.

Counts = fun(Host) ->
    AwaitIdle(3),
    maps:from_list([
        {element(4, amqqueue:get_name(Queue)), Count(amqqueue:get_type(Queue), Queue)}
     || Queue <- rabbit_amqqueue:list(Host)
    ])
end.

%% Waiting dead letters are retried by a timer, at the latest when it fires for the second time.
{ok, RetryMs} = application:get_env(rabbit, dead_letter_worker_publisher_confirm_timeout).
FinalCounts = fun Final(Host, Before) ->
    Now = Counts(Host),
    case Now =/= Before andalso lists:any(fun([_, _, N]) -> N > 0 end, maps:values(Now)) of
        true ->
            timer:sleep(2 * RetryMs),
            Final(Host, Now);
        false -> Now
    end
end.

Serve = fun Accept(Listener) ->
    {ok, Socket} = gen_tcp:accept(Listener),
    spawn(fun() -> Accept(Listener) end),
    {ok, Line} = gen_tcp:recv(Socket, 0),
    gen_tcp:send(Socket, [rabbit_json:encode(FinalCounts(string:chomp(Line), none)), "\n"])
end.

{ok, [[Port]]} = init:get_argument(counts_port).
spawn(fun() ->
    Options = [binary, {ip, loopback}, {packet, line}, {active, false}, {backlog, 64}, {reuseaddr, true}],
    {ok, Listener} = gen_tcp:listen(list_to_integer(Port), Options),
    spawn(fun() -> Serve(Listener) end),
    timer:sleep(infinity)
end).
